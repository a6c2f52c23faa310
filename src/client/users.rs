//! Client calls for users, roles and tokens. A token's secret is returned only when it is created.

use http::{HeaderValue, Method, header};
use percent_encoding::percent_encode;

use super::call::{Call, Effect};
use super::kv::SEGMENT;
use super::{Client, Error, Response};
use crate::clock;
use crate::types::{Name, UserName};
use crate::wire::{
    AuthReply, EnableAuthRequest, NewTokenReply, NewTokenRequest, RoleDetails, RoleDetailsReply, RoleInfo, RolePatch,
    RoleRights, RolesReply, SetRoleRequest, SetUserRequest, SignInRequest, TokenInfo, TokensReply, UserExportReply,
    UserExportRequest, UserInfo, UserPatch, UsersReply,
};

const AUTH: &str = "/v1/auth";
pub(super) const SIGN_IN: &str = "/v1/auth/sign-in";

fn user_path(name: &UserName) -> String {
    format!("{AUTH}/users/{}", percent_encode(name.as_str().as_bytes(), SEGMENT))
}

impl Client {
    /// Whether authentication is enabled, and who the caller is.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn auth(&self) -> Result<Response<AuthReply>, Error> {
        self.call(Call::read(Method::GET, AUTH.to_owned())).await?.json()
    }

    /// Enables authentication, with this user as the first administrator. If you give a token, the request is retried until
    /// its outcome is known.
    ///
    /// # Errors
    /// [`Error`]. After [`Error::OutcomeUnknown`], authentication may be enabled, and a generated token is lost.
    pub async fn enable_auth(&self, user: &Name, token: Option<String>) -> Result<Response<NewTokenReply>, Error> {
        self.enable_auth_as(&user.into(), token).await
    }

    /// Like [`Self::enable_auth`], for any [`UserName`].
    ///
    /// # Errors
    /// As [`Self::enable_auth`].
    pub async fn enable_auth_as(
        &self,
        user: &UserName,
        token: Option<String>,
    ) -> Result<Response<NewTokenReply>, Error> {
        let request = EnableAuthRequest { user: user.to_string(), token };
        let call = Call::write(Method::POST, format!("{AUTH}/enable")).json(&request)?;
        let Some(token) = &request.token else { return self.call(call).await?.json() };
        let bearer = HeaderValue::try_from(format!("Bearer {token}"));
        let bearer = bearer.map_err(|_| Error::Usage("the token is not a valid HTTP header value".to_owned()))?;
        let call = Call { effect: Effect::Once, ..call };
        // Once authentication is enabled, a retry must be authenticated.
        let as_administrator = call.clone().header(header::AUTHORIZATION, bearer);
        if self.inner.credentials.is_none() {
            return self.call(as_administrator).await?.json();
        }
        // This client's token may be the setup secret, which is valid only until authentication is enabled. So after an
        // unknown outcome, retry with the new administrator's token.
        let deadline = clock::now() + self.inner.timeout;
        match self.call(call).await {
            Err(unknown @ Error::OutcomeUnknown { .. }) if clock::now() < deadline => {
                let left = deadline.saturating_duration_since(clock::now());
                self.call(as_administrator.timeout(Some(left))).await.map_err(|_| unknown)?.json()
            }
            done => done?.json(),
        }
    }

    /// The version of the cluster's users. With the digests of the `known` parts, also the first parts that differ.
    pub(crate) async fn export_users(&self, known: Option<&[String]>) -> Result<Response<UserExportReply>, Error> {
        let target = format!("{AUTH}/export");
        let call = match known {
            None => Call::read(Method::GET, target),
            Some(known) => {
                let request = UserExportRequest { known: known.to_vec() };
                Call::read(Method::POST, target).json(&request)?
            }
        };
        self.call(call.fails_on_conflict()).await?.json()
    }

    /// Disables authentication.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn disable_auth(&self) -> Result<Response<AuthReply>, Error> {
        self.call(Call::write(Method::POST, format!("{AUTH}/disable"))).await?.json()
    }

    /// Exchanges a password for a token.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn sign_in(&self, request: &SignInRequest) -> Result<Response<NewTokenReply>, Error> {
        self.call(Call::write(Method::POST, SIGN_IN.to_owned()).json(request)?).await?.json()
    }

    /// All users.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn users(&self) -> Result<Response<UsersReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/users"))).await?.json()
    }

    /// Creates or changes a user.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_user(&self, name: &Name, request: &SetUserRequest) -> Result<Response<UserInfo>, Error> {
        self.put_user(&name.into(), request).await
    }

    /// Like [`Self::set_user`], for any [`UserName`], including a claim mapping.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn put_user(&self, name: &UserName, request: &SetUserRequest) -> Result<Response<UserInfo>, Error> {
        self.call(Call::write(Method::PUT, user_path(name)).json(request)?).await?.json()
    }

    /// Grants and revokes roles of a user atomically, and keeps the others.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn patch_user(&self, name: &UserName, patch: &UserPatch) -> Result<Response<UserInfo>, Error> {
        self.call(Call::write(Method::PATCH, user_path(name)).json(patch)?).await?.json()
    }

    /// Deletes a user and its tokens, and returns its last state.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_user(&self, name: &Name) -> Result<Response<UserInfo>, Error> {
        self.delete_user(&name.into()).await
    }

    /// Like [`Self::remove_user`], for any [`UserName`], including a claim mapping.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn delete_user(&self, name: &UserName) -> Result<Response<UserInfo>, Error> {
        self.call(Call::write(Method::DELETE, user_path(name))).await?.json()
    }

    /// All roles, with their permissions on prefixes, single keys and ranges.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn role_details(&self) -> Result<Response<RoleDetailsReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/roles"))).await?.json()
    }

    /// Like [`Self::set_role`], also with permissions on single keys and ranges.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn put_role(&self, name: &Name, rights: &RoleRights) -> Result<Response<RoleDetails>, Error> {
        self.call(Call::write(Method::PUT, format!("{AUTH}/roles/{name}")).json(rights)?).await?.json()
    }

    /// All roles, with their permissions on prefixes.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn roles(&self) -> Result<Response<RolesReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/roles"))).await?.json()
    }

    /// Creates or changes a role.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_role(&self, name: &Name, request: &SetRoleRequest) -> Result<Response<RoleInfo>, Error> {
        self.call(Call::write(Method::PUT, format!("{AUTH}/roles/{name}")).json(request)?).await?.json()
    }

    /// Grants and revokes permissions of a role atomically, and keeps the others.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn patch_role(&self, name: &Name, patch: &RolePatch) -> Result<Response<RoleDetails>, Error> {
        self.call(Call::write(Method::PATCH, format!("{AUTH}/roles/{name}")).json(patch)?).await?.json()
    }

    /// Deletes a role, removes it from its users, and returns its last state.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_role(&self, name: &Name) -> Result<Response<RoleInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("{AUTH}/roles/{name}"))).await?.json()
    }

    /// Lists the tokens that the caller is authorized to see.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn tokens(&self) -> Result<Response<TokensReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/tokens"))).await?.json()
    }

    /// Creates a token. Its secret is returned only here.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn create_token(&self, request: &NewTokenRequest) -> Result<Response<NewTokenReply>, Error> {
        self.call(Call::write(Method::POST, format!("{AUTH}/tokens")).json(request)?).await?.json()
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn revoke_token(&self, id: &Name) -> Result<Response<TokenInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("{AUTH}/tokens/{id}"))).await?.json()
    }
}
