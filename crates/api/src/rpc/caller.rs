//! Identifies callers.

use std::sync::Arc;

use http::HeaderValue;
use tonic::Status;

use super::audit::{Audited, Auditing, Outcome};
use super::services::Services;
use super::status;
use super::tokens::TokenKind;
use etcd_core::auth::{AuthError, Caller, Right};
use etcd_core::watch::Reader;
use etcd_http::grpc::Context;
use etcd_member::node::{Meter, NodeHandle};

/// What identifies a client. The certificate's name comes from the listener, never from headers,
/// which clients control.
#[derive(Clone)]
pub(super) struct Credentials {
    token: Option<HeaderValue>,
    /// Common name of the certificate, if the listener requires one.
    common_name: Option<Arc<str>>,
    pub(super) meter: Meter,
}

impl Credentials {
    pub(super) fn of(context: &Context) -> Self {
        let headers = &context.headers;
        let token = headers
            .get("token")
            .or_else(|| headers.get("authorization"));
        // A header is a slice of its connection's read buffer, which a stream would keep in memory.
        let copy = |token: &HeaderValue| {
            HeaderValue::from_bytes(token.as_bytes()).unwrap_or_else(|_| token.clone())
        };
        Self {
            token: token.map(copy),
            common_name: context.common_name.clone(),
            meter: context.meter.clone(),
        }
    }

    /// On whose behalf a caller with these credentials watches. A certificate counts even while
    /// authentication is disabled, so that its watchers can continue when it is enabled.
    pub(super) fn reader(&self, caller: &Caller) -> Reader {
        match (&self.token, &self.common_name, caller) {
            (Some(_), _, Caller::User { name, .. }) => Reader::Token(name.as_str().into()),
            (None, Some(name), _) => Reader::Certificate(name.clone()),
            _ => Reader::Anonymous,
        }
    }

    pub(super) fn token(&self) -> Option<&HeaderValue> {
        self.token.as_ref()
    }
}

impl Services {
    /// Identifies the caller and checks the right that the rpc requires. Permissions for keys are
    /// checked on access.
    pub(super) async fn caller(&self, context: &Context) -> Result<Caller, Status> {
        if !self.node.is_auth_enabled() {
            return Ok(Caller::Anonymous);
        }
        // Boxed, so that calls need no memory for it while authentication is disabled.
        Box::pin(self.identify(&Credentials::of(context), context.right)).await
    }

    /// Identifies and authorizes the caller for one message of a stream, during which users and
    /// tokens can change.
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
                let user = token_user(&self.node, &self.limits.token_kind, token).await?;
                let user = user.ok_or(AuthError::InvalidToken).map_err(status::of)?;
                credentials.meter.identify(user.name());
                user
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

    /// Names the user to the meter of a call whose handler has not identified the caller. Decides
    /// nothing.
    pub(super) fn identify_early(&self, context: &Context) {
        if context.meter.is_identified() || !self.node.is_auth_enabled() {
            return;
        }
        let user = Credentials::of(context)
            .token
            .and_then(|token| match &self.limits.token_kind {
                TokenKind::None => None,
                TokenKind::Simple => self.node.known_token_user(token_text(&token)),
                TokenKind::Jwt(jwt) => jwt.verify(token_text(&token)).map(|claims| claims.username),
            });
        user.iter().for_each(|user| context.meter.identify(user));
    }

    /// Begins the audit record. Takes and returns the request, because borrowing it would keep a
    /// second copy in the future of every call.
    pub(super) fn begin_audit<'a, Q: Audited>(
        &'a self,
        context: &'a Context,
        request: Q,
    ) -> (Option<Box<Auditing<'a>>>, Q) {
        (
            self.audit
                .as_ref()
                .map(|audit| audit.begin(&context.meter, &request)),
            request,
        )
    }

    pub(super) fn end_audit(
        &self,
        context: &Context,
        auditing: Option<Box<Auditing<'_>>>,
        result: Result<&impl Outcome, &Status>,
    ) {
        if let Some(mut auditing) = auditing {
            // A login is not made by the user of an earlier token.
            if result.is_err() && context.right != Right::Nothing {
                self.identify_early(context);
            }
            auditing.end(result, &self.node.view().auth);
        }
    }

    /// Audits one message of a stream.
    pub(super) fn audit_message(
        &self,
        credentials: &Credentials,
        request: &impl Audited,
        result: Result<&(), &Status>,
    ) {
        if let Some(audit) = self.audit.as_ref() {
            audit
                .begin(&credentials.meter, request)
                .end(result, &self.node.view().auth);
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

/// The user of a token; `None` if it is invalid.
pub(crate) async fn token_user(
    node: &NodeHandle,
    kind: &TokenKind,
    token: &HeaderValue,
) -> Result<Option<Caller>, Status> {
    let token = token_text(token);
    match kind {
        TokenKind::None => Ok(None),
        TokenKind::Simple => {
            let user = node.token_user(token).await?;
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

pub(crate) fn token_text(header: &HeaderValue) -> &str {
    let token = header.to_str().unwrap_or_default();
    token.strip_prefix("Bearer ").unwrap_or(token)
}
