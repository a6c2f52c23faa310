//! Generates requests of the Auth service, and other requests by users with random permissions.

use rand::RngExt;
use serde_json::{Value, json};

use super::super::session::{Action, FOREIGN_TOKEN};
use super::Generator;

const USERS: [&str; 2] = ["ada", "bob"];
const ROLES: [&str; 3] = ["r1", "r2", "r3"];
const PASSWORD: &str = "short";

impl Generator {
    pub(super) async fn with_authentication(&mut self) {
        self.set_up().await;
        for _ in 0..14 {
            self.switch_to(Some("root")).await;
            for _ in 0..3 {
                self.manage().await;
            }
            let caller = self.pick(&["ada", "ada", "ada", "bob", "bob", "bob", "root", FOREIGN_TOKEN, ""]);
            self.switch_to(Some(caller).filter(|caller| !caller.is_empty())).await;
            for _ in 0..if USERS.contains(&caller) { 10 } else { 4 } {
                match self.random.random_range(0..23) {
                    0..13 => self.key_value().await,
                    13..16 => {
                        self.create_watcher().await;
                        if caller.is_empty() || caller == FOREIGN_TOKEN {
                            // See `ACCEPTED`: without a valid token the stream has ended.
                            self.close_watch().await;
                        }
                    }
                    16 if caller == "root" => self.maintenance().await,
                    20.. if USERS.contains(&caller) => self.shared_lease().await,
                    _ => self.manage().await,
                }
            }
        }
        self.switch_to(Some("root")).await;
        self.call("UserDelete", json!({"name": "root"})).await;
        self.call("UserRevokeRole", json!({"name": "root", "role": "root"})).await;
        self.call("RoleDelete", json!({"role": "root"})).await;
        self.call("UserChangePassword", json!({"name": "ada", "password": "another password"})).await;
        self.call("Authenticate", json!({"name": "ada", "password": PASSWORD})).await;
        self.call("UserDelete", json!({"name": "bob"})).await;
        for user in USERS {
            self.switch_to(Some(user)).await;
            self.call("Range", json!({"key": "a"})).await;
            self.call("DeleteRange", json!({"key": "a"})).await;
        }
        self.switch_to(Some("root")).await;
        self.call("AuthDisable", json!({})).await;
        self.switch_to(None).await;
    }

    /// Uses a lease that another user may have granted, and attached keys to.
    async fn shared_lease(&mut self) {
        self.call("LeaseGrant", json!({"ID": 1, "TTL": 3_600})).await;
        let key = self.key();
        self.call("Put", json!({"key": key, "lease": 1})).await;
        if self.percent(30) {
            self.call("LeaseRevoke", json!({"ID": 1})).await;
        }
    }

    /// Creates users and roles, and tries to enable authentication at each stage.
    async fn set_up(&mut self) {
        let root = json!({"name": "root", "password": PASSWORD});
        for _ in 0..8 {
            self.key_value().await;
        }
        self.call("AuthEnable", json!({})).await;
        self.call("UserAdd", root.clone()).await;
        self.call("Authenticate", root.clone()).await;
        self.call("AuthEnable", json!({})).await;
        if self.percent(50) {
            self.call("RoleAdd", json!({"name": "root"})).await;
        }
        self.call("UserGrantRole", json!({"user": "root", "role": "root"})).await;
        for (user, role) in USERS.into_iter().zip(ROLES) {
            self.call("UserAdd", json!({"name": user, "password": PASSWORD})).await;
            self.call("RoleAdd", json!({"name": role})).await;
            self.call("UserGrantRole", json!({"user": user, "role": role})).await;
            for _ in 0..3 {
                let grant = json!({"name": role, "perm": self.permission(role)});
                self.call("RoleGrantPermission", grant).await;
            }
        }
        for role in ["r1", "r3"] {
            self.call("RoleGet", json!({"role": role})).await;
        }
        self.call("AuthEnable", json!({})).await;
        for name in ["root", "ada", "bob", "nobody"] {
            self.call("Authenticate", json!({"name": name, "password": PASSWORD})).await;
        }
    }

    /// A watch stream belongs to the user who opened it, so it is closed first.
    async fn switch_to(&mut self, user: Option<&str>) {
        self.close_watch().await;
        self.run(Action::As(user.map(str::to_owned))).await;
    }

    async fn manage(&mut self) {
        // See `ACCEPTED`: Quorate would close the watchers that lose their permission.
        self.close_watch().await;
        let user = self.pick(&["ada", "ada", "bob", "bob", "eve", ""]);
        let role = self.pick(&["r1", "r1", "r2", "r2", "r3", "r3", ""]);
        let (method, request) = match self.random.random_range(0..20) {
            0..5 => ("RoleGrantPermission", json!({"name": role, "perm": self.permission(role)})),
            5..7 => {
                let mut request = self.permission(role);
                request.as_object_mut().unwrap().remove("permType");
                request["role"] = json!(role);
                ("RoleRevokePermission", request)
            }
            7..9 => ("UserGrantRole", json!({"user": user, "role": role})),
            9 => ("UserRevokeRole", json!({"name": user, "role": role})),
            10..12 => ("RoleAdd", json!({"name": role})),
            12 => ("RoleDelete", json!({"role": "r3"})),
            13..15 => ("RoleGet", json!({"role": role})),
            15 => ("UserGet", json!({"name": user})),
            16 => (self.pick(&["UserList", "RoleList"]), json!({})),
            17 => ("UserAdd", json!({"name": user, "options": {"no_password": true}})),
            18 => ("UserDelete", json!({"name": "eve"})),
            _ => ("UserChangePassword", json!({"name": "nobody", "password": PASSWORD})),
        };
        self.call(method, request).await;
    }

    /// A valid permission. A role's grants with the same start key get the same range end; see `ACCEPTED`.
    fn permission(&mut self, role: &str) -> Value {
        let keys = std::iter::repeat_with(|| self.keys(70)).find(|keys| keys["key"] != "").unwrap();
        let mut permission = self.granted.entry(format!("{role} {}", keys["key"])).or_insert(keys).clone();
        permission["permType"] = json!(self.pick(&[0, 1, 2, 2]));
        permission
    }
}
