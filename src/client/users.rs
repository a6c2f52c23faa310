//! Client calls for users, roles and tokens. A token's secret is returned only when it is created.

use http::{HeaderValue, Method, header};
use serde::Serialize;

use super::call::{Call, Effect};
use super::{Answer, Client, Error};
use crate::clock;
use crate::types::Name;
use crate::wire::{
    AuthReply, EnableAuthRequest, NewTokenReply, NewTokenRequest, RoleInfo, RolesReply, SetRoleRequest, SetUserRequest,
    SignInRequest, TokenInfo, TokensReply, UserInfo, UsersReply,
};

const AUTH: &str = "/v1/auth";

/// A write with a body in JSON.
fn order(method: Method, target: String, body: &impl Serialize) -> Result<Call, Error> {
    let body = serde_json::to_vec(body).map_err(|error| Error::Usage(error.to_string()))?;
    let json = HeaderValue::from_static("application/json");
    Ok(Call::write(method, target).header(header::CONTENT_TYPE, json).body(body.into()))
}

impl Client {
    /// Whether authentication is enabled, and who the caller is.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn auth(&self) -> Result<Answer<AuthReply>, Error> {
        self.call(Call::read(Method::GET, AUTH.to_owned())).await?.json()
    }

    /// Has the cluster serve users alone, this one being the first administrator. With a token of one's own it is sent again until its
    /// outcome is known.
    ///
    /// # Errors
    /// [`Error`]; with [`Error::OutcomeUnknown`] it may be so, and without a token of one's own nobody knows it.
    pub async fn enable_auth(&self, user: &Name, token: Option<String>) -> Result<Answer<NewTokenReply>, Error> {
        let request = EnableAuthRequest { user: user.to_string(), token };
        let call = order(Method::POST, format!("{AUTH}/enable"), &request)?;
        let Some(token) = &request.token else { return self.call(call).await?.json() };
        let shown = HeaderValue::try_from(format!("Bearer {token}"));
        let shown = shown.map_err(|_| Error::Usage("the token is not a valid HTTP header value".to_owned()))?;
        let call = Call { effect: Effect::Once, ..call };
        // Once it is so, whoever repeats it must be known.
        let as_administrator = call.clone().header(header::AUTHORIZATION, shown);
        if !self.shared.has_token {
            return self.call(as_administrator).await?.json();
        }
        // What this client shows may be the setup secret: needed until it is so, and refused from then on.
        let deadline = clock::now() + self.shared.timeout;
        match self.call(call).await {
            Err(unknown @ Error::OutcomeUnknown { .. }) if clock::now() < deadline => {
                let left = deadline.saturating_duration_since(clock::now());
                self.call(as_administrator.timeout(Some(left))).await.map_err(|_| unknown)?.json()
            }
            done => done?.json(),
        }
    }

    /// Has the cluster serve everybody again.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn disable_auth(&self) -> Result<Answer<AuthReply>, Error> {
        self.call(Call::write(Method::POST, format!("{AUTH}/disable"))).await?.json()
    }

    /// Gets a token by a password.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn sign_in(&self, request: &SignInRequest) -> Result<Answer<NewTokenReply>, Error> {
        self.call(order(Method::POST, format!("{AUTH}/sign-in"), request)?).await?.json()
    }

    /// All users.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn users(&self) -> Result<Answer<UsersReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/users"))).await?.json()
    }

    /// Makes a user, or changes one.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_user(&self, name: &Name, request: &SetUserRequest) -> Result<Answer<UserInfo>, Error> {
        self.call(order(Method::PUT, format!("{AUTH}/users/{name}"), request)?).await?.json()
    }

    /// Deletes a user and its tokens, and returns its last state.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_user(&self, name: &Name) -> Result<Answer<UserInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("{AUTH}/users/{name}"))).await?.json()
    }

    /// All roles.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn roles(&self) -> Result<Answer<RolesReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/roles"))).await?.json()
    }

    /// Makes a role, or changes one.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn set_role(&self, name: &Name, request: &SetRoleRequest) -> Result<Answer<RoleInfo>, Error> {
        self.call(order(Method::PUT, format!("{AUTH}/roles/{name}"), request)?).await?.json()
    }

    /// Deletes a role, removes it from its users, and returns its last state.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn remove_role(&self, name: &Name) -> Result<Answer<RoleInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("{AUTH}/roles/{name}"))).await?.json()
    }

    /// Lists the tokens that the caller is authorized to see.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn tokens(&self) -> Result<Answer<TokensReply>, Error> {
        self.call(Call::read(Method::GET, format!("{AUTH}/tokens"))).await?.json()
    }

    /// Makes a token.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn new_token(&self, request: &NewTokenRequest) -> Result<Answer<NewTokenReply>, Error> {
        self.call(order(Method::POST, format!("{AUTH}/tokens"), request)?).await?.json()
    }

    /// Takes a token back.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn revoke_token(&self, id: &Name) -> Result<Answer<TokenInfo>, Error> {
        self.call(Call::write(Method::DELETE, format!("{AUTH}/tokens/{id}"))).await?.json()
    }
}
