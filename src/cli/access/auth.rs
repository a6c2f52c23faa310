//! `auth`: authentication, users, roles and tokens.
//!
//! A command that creates a token prints only the token, so that a shell variable can capture it. Passwords are never
//! arguments.

mod setup;

use std::path::PathBuf;
use std::str::FromStr;

use serde_json::json;

use crate::cli::Failure;
use crate::cli::output::readable;
use crate::cli::support::connect::Global;
use crate::cli::support::encryption_key::EncryptionArg;
use crate::cli::support::prompt::password;
use crate::client::Error;
use crate::config::{Span, wait};
use crate::process::etcd::data::node_directory;
use crate::process::signals::signal;
use crate::recovery::admin_token::{AdminToken, RunningMember};
use crate::service::NewToken;
use crate::state::Grant;
use crate::types::units::rfc3339_seconds;
use crate::types::{InvalidValue, Name, UserName, WallTime};
use crate::wire::{
    NewTokenRequest, RangeRight, RightInfo, RoleDetails, RolePatch, RoleRights, Selector, SetUserRequest,
    SignInRequest, UserPatch,
};

/// Manage authentication and RBAC: users, roles and tokens
///
/// Until 'auth enable', a node serves only its own machine, unless it has --allow-anonymous. After it, requests need a
/// token. Give it in the variable QUORATE_TOKEN, or in a file with --token-file.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  export QUORATE_TOKEN=$(quorate auth enable)\n  \
                        quorate auth role set app read:config/ write:app/\n  \
                        quorate auth user set billing --role app\n  \
                        quorate auth token create --user billing")]
pub(in crate::cli) enum AuthCommand {
    /// Show whether authentication is enabled, and which user you are
    #[command(after_help = "Example:\n  quorate auth status")]
    Status,
    /// Show your own permissions, from all your roles
    #[command(after_help = "Example:\n  quorate auth permissions")]
    Permissions,
    Enable(Enable),
    /// Disable authentication; users, roles and tokens are kept
    #[command(after_help = "Example:\n  quorate auth disable")]
    Disable,
    /// Get a token with a password, which is prompted for or read from standard input
    #[command(after_help = "Example:\n  export QUORATE_TOKEN=$(quorate auth sign-in ada)")]
    SignIn {
        /// User name
        #[arg(value_name = "NAME", value_parser = UserName::of_caller)]
        user: UserName,
        /// How long the token is valid
        #[arg(long, value_name = "DURATION", default_value = "12h", value_parser = wait)]
        ttl: Span,
    },
    Recover(RecoverAdmin),
    #[command(subcommand)]
    User(UserCommand),
    #[command(subcommand)]
    Role(RoleCommand),
    #[command(subcommand)]
    Token(TokenCommand),
}

/// Enable authentication, and print the first administrator's token
///
/// The token is shown only once. If the nodes have a --setup-secret-file, send that secret as your token.
///
/// With --setup-secret-file, the command first bootstraps the cluster if the endpoints are new nodes that have --peers.
/// These nodes become the members, so it waits for all of them, up to --timeout. It refuses if a cluster responds at an
/// address that they know, or has an archive at one of their backup targets. It is safe to interrupt and to repeat.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  export QUORATE_TOKEN=$(quorate auth enable)")]
pub(in crate::cli) struct Enable {
    /// Name of the first administrator
    #[arg(value_name = "NAME", default_value = "root", value_parser = UserName::of_caller)]
    user: UserName,
    /// After 'quorate init': send this setup secret, and make the context's token the administrator's; no token is printed
    #[arg(long, value_name = "FILE")]
    setup_secret_file: Option<PathBuf>,
    #[command(flatten)]
    overrides: setup::Overrides,
}

/// Manage users
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate auth user set ada --role admin --password")]
pub(in crate::cli) enum UserCommand {
    /// Create or update a user, or map a JWT claim to roles
    ///
    /// A user name can be the subject of a JWT, such as ada@corp.example. With a name of the form claim:CLAIM=VALUE, every
    /// JWT whose claim has that value gets the roles, whether or not its user exists.
    #[command(after_help = "Examples:\n  quorate auth user set billing --role app --role reader\n  \
                            quorate auth user set claim:realm_access.roles=billing --role app")]
    Set {
        /// User name, or claim:CLAIM=VALUE
        name: UserName,
        /// Role of the user; can be repeated, and replaces all previous roles. The role 'admin' has every permission
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<Name>,
        /// Remove all roles from the user
        #[arg(long, conflicts_with = "roles")]
        no_roles: bool,
        /// Set a password, which is prompted for or read from standard input
        #[arg(long)]
        password: bool,
    },
    /// Add roles to a user, and keep the user's other roles
    #[command(after_help = "Example:\n  quorate auth user grant billing reader")]
    Grant(UserRoles),
    /// Remove roles from a user, and keep the user's other roles
    #[command(after_help = "Example:\n  quorate auth user revoke billing reader")]
    Revoke(UserRoles),
    /// Remove a user and revoke the user's tokens
    #[command(after_help = "Example:\n  quorate auth user remove ada")]
    Remove {
        /// User name, or claim:CLAIM=VALUE
        name: UserName,
    },
    /// List users with their roles
    #[command(after_help = "Example:\n  quorate auth user list")]
    List,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct UserRoles {
    /// User name, or claim:CLAIM=VALUE
    name: UserName,
    /// Role names
    #[arg(value_name = "ROLE", required = true)]
    roles: Vec<String>,
}

/// Manage RBAC roles and their permissions
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate auth role set app read:config/ write:app/")]
pub(in crate::cli) enum RoleCommand {
    /// Create or update a role; it takes effect immediately
    ///
    /// read includes watch, and write includes lock. admin includes all of them. admin on all keys ('admin:') also allows
    /// cluster administration.
    ///
    /// This replaces all permissions of the role. 'grant' and 'revoke' change some, and keep concurrent changes.
    #[command(
        after_help = "Examples:\n  quorate auth role set app read:config/ write:app/\n  quorate auth role set reader read:\n  \
                      quorate auth role set shard --key write:shards/leader --range read:users/a users/n"
    )]
    Set(RolePermissions),
    /// Add permissions to a role, and keep its other permissions
    #[command(after_help = "Example:\n  quorate auth role grant app read:shared/")]
    Grant(RolePermissions),
    /// Remove permissions from a role, and keep its other permissions
    #[command(after_help = "Example:\n  quorate auth role revoke app read:shared/")]
    Revoke(RolePermissions),
    /// Remove a role, also from the users who have it
    #[command(after_help = "Example:\n  quorate auth role remove app")]
    Remove {
        /// Role name
        name: Name,
    },
    /// List roles with their permissions
    #[command(after_help = "Example:\n  quorate auth role list")]
    List,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RolePermissions {
    /// Role name
    name: Name,
    /// Permissions: read, write, watch, lock or admin, each with a key prefix
    #[arg(value_name = "RIGHT:PREFIX", required_unless_present_any = ["keys", "ranges"])]
    rights: Vec<PermissionArg>,
    /// A permission on exactly one key; can be repeated
    #[arg(long = "key", value_name = "RIGHT:KEY")]
    keys: Vec<PermissionArg>,
    /// A permission on the keys from START to before END; an empty END means no end. Can be repeated
    #[arg(long = "range", num_args = 2, value_names = ["RIGHT:START", "END"])]
    ranges: Vec<String>,
}

/// Manage tokens
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  quorate auth token create --user billing --note 'nightly job'")]
pub(in crate::cli) enum TokenCommand {
    /// Create a token; it is printed only once
    #[command(after_help = "Example:\n  quorate auth token create --user billing --ttl 90d")]
    Create {
        /// User who owns the token [default: you]
        #[arg(long, value_name = "NAME", value_parser = UserName::of_caller)]
        user: Option<UserName>,
        /// How long the token is valid [default: it does not expire]
        #[arg(long, value_name = "DURATION", value_parser = wait)]
        ttl: Option<Span>,
        /// Description of the token's purpose
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        note: String,
    },
    /// Revoke a token
    #[command(after_help = "Example:\n  quorate auth token revoke 0b1c2d3e4f506172")]
    Revoke {
        /// Token id: the part of the token that follows 'quorate_'
        id: Name,
    },
    /// List your tokens, without their secrets; an administrator sees all tokens
    #[command(after_help = "Example:\n  quorate auth token list")]
    List,
}

/// A permission on the command line.
#[derive(Debug, Clone)]
struct PermissionArg(RightInfo);

impl FromStr for PermissionArg {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let invalid = || {
            InvalidValue::new(format!(
                "'{text}' is not a permission; it must be read, write, watch, lock or admin, a colon, and a key prefix: \
                 read:config/, or read: for all keys"
            ))
        };
        Grant::parse(text).map(|grant| Self(RightInfo::from(&grant))).ok_or_else(invalid)
    }
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "-".to_owned() } else { names.join(", ") }
}

/// The permissions of a role, as the arguments that set them.
fn rights(role: &RoleDetails) -> String {
    let shown = |right, bytes: &[u8]| format!("{}:{}", crate::state::Permission::from(right), readable(bytes));
    let on_range = |RangeRight { right, keys }: &RangeRight| match keys {
        Selector::Prefix(prefix) => shown(*right, prefix),
        Selector::Key(key) => format!("--key {}", shown(*right, key)),
        Selector::Range { start, end } => match end.as_ref().filter(|end| !end.is_empty()) {
            Some(end) => format!("--range {} {}", shown(*right, start), readable(end)),
            None => format!("--range {} ''", shown(*right, start)),
        },
    };
    let on_prefixes = role.rights.iter().map(|info| shown(info.right, &info.prefix));
    let all: Vec<_> = on_prefixes.chain(role.ranges.iter().map(on_range)).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(" ") }
}

impl RolePermissions {
    fn request(&self) -> Result<RoleRights, Failure> {
        let on_key = |PermissionArg(info)| RangeRight { right: info.right, keys: Selector::Key(info.prefix) };
        let mut ranges: Vec<_> = self.keys.iter().cloned().map(on_key).collect();
        for [start, end] in self.ranges.as_chunks().0 {
            let PermissionArg(info) = start.parse().map_err(|error| Failure::usage(format!("--range: {error}")))?;
            let keys = Selector::Range { start: info.prefix, end: Some(end.clone().into()) };
            ranges.push(RangeRight { right: info.right, keys });
        }
        Ok(RoleRights { rights: self.rights.iter().map(|right| right.0.clone()).collect(), ranges })
    }
}

fn until(expires_unix_ms: Option<u64>) -> String {
    expires_unix_ms.map_or_else(|| "never".to_owned(), |ms| rfc3339_seconds(ms / 1_000))
}

impl AuthCommand {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        match self {
            Self::Status => {
                let reply = global.client()?.auth().await?.value;
                let text = match &reply.user {
                    _ if !reply.enabled => {
                        "authentication is disabled; enable it with 'quorate auth enable'".to_owned()
                    }
                    Some(user) => {
                        format!("authentication is enabled; you are {user}, with the roles {}", list(&reply.roles))
                    }
                    None => "authentication is enabled".to_owned(),
                };
                global.print(&reply, &text)
            }
            Self::Permissions => {
                let reply = global.client()?.permissions().await?.value;
                let role =
                    RoleDetails { name: String::new(), rights: reply.rights.clone(), ranges: reply.ranges.clone() };
                let user = reply.user.as_deref().unwrap_or_default();
                let mut text = match (reply.enabled, reply.admin) {
                    (false, _) => "authentication is disabled, so every caller has all permissions".to_owned(),
                    (true, true) => format!("{user} has all permissions, on all keys and on the cluster"),
                    (true, false) => format!("permissions of {user}: {}", rights(&role)),
                };
                for mirrored in &reply.mirrored {
                    text = format!("{text}\nread-only, because it is mirrored: {}", readable(&mirrored.prefix));
                }
                global.print(&reply, &text)
            }
            Self::Enable(Enable { user, setup_secret_file: Some(file), overrides }) => {
                Box::pin(setup::enable(global, &user, &file, overrides)).await
            }
            Self::Enable(Enable { user, setup_secret_file: None, .. }) => {
                let own = NewToken::new(user.as_str(), None, None, String::new());
                let own = own.map_err(|error| Failure::unavailable(error.to_string()))?.text;
                let new = global.client()?.enable_auth_as(&user, Some(own.clone())).await;
                let new = new.map_err(|error| match error {
                    Error::OutcomeUnknown { .. } => {
                        Failure::from(error).with(&format!("if authentication was enabled, the token is {own}"))
                    }
                    error => error.into(),
                });
                let new = new?.value;
                setup::warn(global, &new.other_administrators)?;
                global.print(&new, &new.token)
            }
            Self::Disable => {
                let reply = global.client()?.disable_auth().await?.value;
                global.print(&reply, "authentication is disabled")
            }
            Self::SignIn { user, ttl } => {
                let client = global.client()?;
                let password = password(&format!("Password for {user}: "))?;
                let ttl_seconds = Some(ttl.0.as_secs().max(1));
                let request = SignInRequest { user: user.to_string(), password, ttl_seconds };
                let new = client.sign_in(&request).await?.value;
                global.print(&new, &new.token)
            }
            Self::Recover(command) => command.run(global).await,
            Self::User(command) => command.run(global).await,
            Self::Role(command) => command.run(global).await,
            Self::Token(command) => command.run(global).await,
        }
    }
}

impl UserCommand {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let (reply, name) = match self {
            Self::Set { name, roles, no_roles, password: prompts } => {
                let named = no_roles || !roles.is_empty();
                let roles = named.then(|| roles.iter().map(ToString::to_string).collect());
                let password = if prompts { Some(password(&format!("New password for {name}: "))?) } else { None };
                (client.put_user(&name, &SetUserRequest { roles, password }).await?.value, name)
            }
            Self::Grant(UserRoles { name, roles }) => {
                (client.patch_user(&name, &UserPatch { grant: roles, ..UserPatch::default() }).await?.value, name)
            }
            Self::Revoke(UserRoles { name, roles }) => {
                (client.patch_user(&name, &UserPatch { revoke: roles, ..UserPatch::default() }).await?.value, name)
            }
            Self::Remove { name } => {
                return global.print(&client.delete_user(&name).await?.value, &format!("removed the user {name}"));
            }
            Self::List => {
                let reply = client.users().await?.value;
                let password = |has| if has { "yes" } else { "-" }.to_owned();
                let rows = reply.users.iter();
                let rows = rows.map(|user| vec![user.name.clone(), list(&user.roles), password(user.has_password)]);
                return global.print_with(&reply, |out| out.table(&["NAME", "ROLES", "PASSWORD"], rows));
            }
        };
        global.print(&reply, &format!("{name} has the roles: {}", list(&reply.roles)))
    }
}

impl RoleCommand {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        let reply = match self {
            Self::Set(role) => client.put_role(&role.name, &role.request()?).await?.value,
            Self::Grant(role) => {
                let patch = RolePatch { grant: role.request()?, ..RolePatch::default() };
                client.patch_role(&role.name, &patch).await?.value
            }
            Self::Revoke(role) => {
                let patch = RolePatch { revoke: role.request()?, ..RolePatch::default() };
                client.patch_role(&role.name, &patch).await?.value
            }
            Self::Remove { name } => {
                return global.print(&client.remove_role(&name).await?.value, &format!("removed the role {name}"));
            }
            Self::List => {
                let reply = client.role_details().await?.value;
                let rows = reply.roles.iter().map(|role| vec![role.name.clone(), rights(role)]);
                return global.print_with(&reply, |out| out.table(&["NAME", "RIGHTS"], rows));
            }
        };
        global.print(&reply, &format!("{} allows: {}", reply.name, rights(&reply)))
    }
}

impl TokenCommand {
    async fn run(self, global: &Global) -> Result<(), Failure> {
        let client = global.client()?;
        match self {
            Self::Create { user, ttl, note } => {
                let ttl_seconds = ttl.map(|ttl| ttl.0.as_secs().max(1));
                let request = NewTokenRequest { user: user.map(|user| user.to_string()), ttl_seconds, note };
                let new = client.create_token(&request).await?.value;
                global.print(&new, &new.token)
            }
            Self::Revoke { id } => {
                let reply = client.revoke_token(&id).await?.value;
                global.print(&reply, &format!("revoked the token {id} of {}", reply.user))
            }
            Self::List => {
                let reply = client.tokens().await?.value;
                let rows = reply.tokens.iter().map(|token| {
                    vec![token.id.clone(), token.user.clone(), until(token.expires_unix_ms), token.note.clone()]
                });
                global.print_with(&reply, |out| out.table(&["ID", "USER", "EXPIRES", "NOTE"], rows))
            }
        }
    }
}

/// Create an administrator token after all were lost, through a member's data directory
///
/// Run it on the machine of any running member, as the node's user or as root. The cluster needs a quorum and keeps
/// serving. No endpoint or token is used. The member records the request in its audit log.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  export QUORATE_TOKEN=$(quorate auth recover --data-dir /var/lib/quorate)")]
pub(in crate::cli) struct RecoverAdmin {
    /// Data directory of a running member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The administrator that gets the token; created if there is no such user
    #[arg(long, value_name = "NAME", default_value = "root", value_parser = UserName::of_caller)]
    user: UserName,
    /// How long the token is valid [default: it does not expire]
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    ttl: Option<Span>,
    #[command(flatten)]
    encryption: EncryptionArg,
}

impl RecoverAdmin {
    pub(in crate::cli) async fn run(self, global: &Global) -> Result<(), Failure> {
        let member = RunningMember::open(node_directory(&self.data_dir), &self.encryption.options())?;
        let ttl = self.ttl.map(|ttl| ttl.0);
        let AdminToken { request, secret } = member.create_token(&self.user, ttl, global.timeout.0, signal()?).await?;
        let expires = request.token.expires.map(WallTime::get);
        let token =
            json!({ "id": request.id, "user": request.token.user, "token": secret, "expires_unix_ms": expires });
        global.print(&token, &secret)
    }
}
