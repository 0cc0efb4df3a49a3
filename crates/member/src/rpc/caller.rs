//! Identifies callers.

use std::sync::Arc;

use http::HeaderValue;
use tonic::Status;

use super::server::Server;
use super::status;
use super::tokens::TokenKind;
use super::wire::Context;
use etcd_core::auth::{AuthError, Caller, Right};

/// What identifies a client. The certificate's name comes from the listener, never from headers, which clients control.
#[derive(Clone)]
pub(super) struct Credentials {
    token: Option<HeaderValue>,
    /// Common name of the certificate, if the listener requires one.
    common_name: Option<Arc<str>>,
}

impl Credentials {
    pub(super) fn of(context: &Context) -> Self {
        let headers = &context.headers;
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        Self {
            token: token.cloned(),
            common_name: context.common_name.clone(),
        }
    }

    pub(super) fn token(&self) -> Option<&HeaderValue> {
        self.token.as_ref()
    }
}

impl Server {
    /// Identifies the caller and checks the right that the rpc requires. Permissions for keys are checked on access.
    pub(super) async fn caller(&self, context: &Context) -> Result<Caller, Status> {
        if !self.node.is_auth_enabled() {
            return Ok(Caller::Anonymous);
        }
        // Boxed, so that calls need no memory for it while authentication is disabled.
        Box::pin(self.identify(&Credentials::of(context), context.right)).await
    }

    /// Does the same for a message of a stream, during which users and tokens can change.
    pub(super) async fn identify(
        &self,
        credentials: &Credentials,
        right: Right,
    ) -> Result<Caller, Status> {
        if right == Right::Nothing || !self.node.is_auth_enabled() {
            return Ok(Caller::Anonymous);
        }
        let caller = match (&credentials.token, &credentials.common_name) {
            (Some(token), _) => {
                let token = token.to_str().unwrap_or_default();
                let token = token.strip_prefix("Bearer ").unwrap_or(token);
                let user = self.token_user(token).await?;
                user.ok_or(AuthError::InvalidToken).map_err(status::of)?
            }
            (None, Some(name)) => Caller::User {
                name: name.to_string(),
                revision: None,
            },
            (None, None) => Caller::Anonymous,
        };
        self.check_right(&caller, right)?;
        Ok(caller)
    }

    /// The user of a token; `None` if it is invalid.
    async fn token_user(&self, token: &str) -> Result<Option<Caller>, Status> {
        match &self.limits.token_kind {
            TokenKind::None => Ok(None),
            TokenKind::Simple => {
                let user = self.node.token_user(token).await?;
                Ok(user.map(|name| Caller::User {
                    name,
                    revision: None,
                }))
            }
            TokenKind::Jwt(jwt) => Ok(jwt.verify(token).map(|claims| Caller::User {
                name: claims.username,
                revision: Some(claims.revision),
            })),
        }
    }

    /// Checks an additional right that only some requests of an rpc require.
    pub(super) fn check_right(&self, caller: &Caller, right: Right) -> Result<(), Status> {
        self.node
            .view()
            .auth
            .check_right(caller, right)
            .map_err(status::of)
    }
}
