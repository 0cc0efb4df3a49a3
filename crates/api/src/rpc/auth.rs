//! The Auth service: logins, users and roles.

use std::sync::Arc;
use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::distr::{Alphabetic, SampleString};
use tonic::Status;

use super::services::Services;
use super::status;
use super::tokens::TokenKind;
use etcd_base::pb::etcdserverpb::*;
use etcd_base::pb::names::is_escaped;
use etcd_core::auth::{Auth, AuthError, Caller, Right};
use etcd_core::machine::{Command, Response};
use etcd_http::grpc::Context;
use etcd_member::node::NodeError;
use etcd_platform::net::address_text;

/// Number of random letters in a simple token.
const TOKEN_LETTERS: usize = 16;

/// Calls that change users and roles; their responses only have a header.
macro_rules! changes {
    ($($method:ident: $command:ident($request:ident) -> $response:ident;)+) => {$(
        pub(super) async fn $method(
            &self,
            context: &Context,
            request: $request,
        ) -> Result<$response, Status> {
            self.propose::<Response>(context, Command::$command(request)).await?;
            Ok($response {
                header: self.header(),
            })
        }
    )+};
}

impl Services {
    changes! {
        auth_enable: AuthEnable(AuthEnableRequest) -> AuthEnableResponse;
        auth_disable: AuthDisable(AuthDisableRequest) -> AuthDisableResponse;
        user_delete: AuthUserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
        user_grant_role: AuthUserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
        user_revoke_role: AuthUserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
        role_add: AuthRoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse;
        role_delete: AuthRoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
        role_grant_permission: AuthRoleGrantPermission(AuthRoleGrantPermissionRequest)
            -> AuthRoleGrantPermissionResponse;
        role_revoke_permission: AuthRoleRevokePermission(AuthRoleRevokePermissionRequest)
            -> AuthRoleRevokePermissionResponse;
    }

    /// The current users and roles, and the caller.
    async fn users_and_roles(&self, context: &Context) -> Result<(Arc<Auth>, Caller), Status> {
        self.node.read_index().await?;
        let caller = self.caller(context).await?;
        Ok((self.node.view().auth.clone(), caller))
    }

    pub(super) async fn auth_status(
        &self,
        context: &Context,
        _: AuthStatusRequest,
    ) -> Result<AuthStatusResponse, Status> {
        let (auth, _) = self.users_and_roles(context).await?;
        Ok(AuthStatusResponse {
            header: self.header(),
            enabled: auth.is_enabled(),
            auth_revision: auth.revision(),
        })
    }

    pub(super) async fn user_list(
        &self,
        context: &Context,
        _: AuthUserListRequest,
    ) -> Result<AuthUserListResponse, Status> {
        let (auth, _) = self.users_and_roles(context).await?;
        Ok(AuthUserListResponse {
            header: self.header(),
            users: auth.users().map(str::to_owned).collect(),
        })
    }

    pub(super) async fn role_list(
        &self,
        context: &Context,
        _: AuthRoleListRequest,
    ) -> Result<AuthRoleListResponse, Status> {
        let (auth, _) = self.users_and_roles(context).await?;
        Ok(AuthRoleListResponse {
            header: self.header(),
            roles: auth.roles().map(str::to_owned).collect(),
        })
    }

    /// Users may query themselves.
    pub(super) async fn user_get(
        &self,
        context: &Context,
        request: AuthUserGetRequest,
    ) -> Result<AuthUserGetResponse, Status> {
        let (auth, caller) = self.users_and_roles(context).await?;
        if request.name != caller.name() {
            auth.check_right(&caller, Right::Root).map_err(status::of)?;
        }
        let roles = auth.user(&request.name).map_err(status::of)?;
        Ok(AuthUserGetResponse {
            header: self.header(),
            roles: roles.to_vec(),
        })
    }

    /// Users may query their own roles.
    pub(super) async fn role_get(
        &self,
        context: &Context,
        request: AuthRoleGetRequest,
    ) -> Result<AuthRoleGetResponse, Status> {
        let (auth, caller) = self.users_and_roles(context).await?;
        let own = auth.user(caller.name()).unwrap_or_default();
        if !own.contains(&request.role) {
            auth.check_right(&caller, Right::Root).map_err(status::of)?;
        }
        Ok(AuthRoleGetResponse {
            header: self.header(),
            perm: auth.role(&request.role).map_err(status::of)?,
        })
    }

    pub(super) async fn user_add(
        &self,
        context: &Context,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddResponse, Status> {
        // Before a core is used for it.
        self.caller(context).await?;
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash_password(context, password).await?;
        }
        self.propose::<Response>(context, Command::AuthUserAdd(request))
            .await?;
        Ok(AuthUserAddResponse {
            header: self.header(),
        })
    }

    pub(super) async fn user_change_password(
        &self,
        context: &Context,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordResponse, Status> {
        self.caller(context).await?;
        let password = std::mem::take(&mut request.password);
        // Without a password, the client's hash is stored. This allows moving users between
        // clusters.
        if !password.is_empty() {
            request.hashed_password = self.hash_password(context, password).await?;
        }
        self.propose::<Response>(context, Command::AuthUserChangePassword(request))
            .await?;
        Ok(AuthUserChangePasswordResponse {
            header: self.header(),
        })
    }

    async fn hash_password(&self, context: &Context, password: String) -> Result<String, Status> {
        if is_escaped(&password) {
            return Err(NodeError::InvalidUtf8.into());
        }
        let hash = self.node.passwords().hash(&context.meter, password).await?;
        let hash = hash.map_err(|error| Status::unknown(error.to_string()))?;
        Ok(STANDARD.encode(hash))
    }

    /// Verifies a password and creates a token through the log.
    pub(super) async fn authenticate(
        &self,
        context: &Context,
        request: AuthenticateRequest,
    ) -> Result<AuthenticateResponse, Status> {
        self.node.read_index().await?;
        let AuthenticateRequest { name, password } = request;
        loop {
            let auth = self.node.view().auth.clone();
            self.check_password(context, &auth, &name, &password)
                .await
                .inspect_err(|error| self.log_failed_login(context, &name, error))?;
            let simple_token = match &self.limits.token_kind {
                TokenKind::None => return Err(status::of(AuthError::Failed)),
                TokenKind::Simple => Alphabetic.sample_string(&mut rand::rng(), TOKEN_LETTERS),
                TokenKind::Jwt(_) => String::new(),
            };
            let login = Command::Authenticate(InternalAuthenticateRequest {
                name: name.clone(),
                password: String::new(),
                simple_token,
            });
            self.login_rounds.join().await;
            let mut response: AuthenticateResponse = self.propose(context, login).await?;
            if self.node.view().auth.revision() == auth.revision() {
                if let TokenKind::Jwt(jwt) = &self.limits.token_kind {
                    let token = jwt.sign(&name, auth.revision());
                    response.token = token.map_err(|error| Status::unknown(error.to_string()))?;
                }
                return Ok(response);
            }
            // Users or passwords have changed meanwhile.
            tracing::info!("revision when password checked became stale; retrying");
        }
    }

    fn log_failed_login(&self, context: &Context, name: &str, error: &Status) {
        let address = context.remote.map(|remote| remote.ip());
        let Some(suppressed) = self.failed_logins.allow(address, Instant::now()) else {
            return;
        };
        tracing::warn!(
            "remote-addr" = address_text(context.remote),
            "user-name" = name,
            error = error.message(),
            "failures-not-logged" = suppressed,
            "failed to authenticate a user"
        );
    }

    async fn check_password(
        &self,
        context: &Context,
        auth: &Auth,
        name: &str,
        password: &str,
    ) -> Result<(), Status> {
        // An unknown name may be a password that was typed into the wrong field.
        if auth.is_enabled() && auth.user(name).is_ok() {
            context.meter.identify(name);
        }
        let hash = auth.password_hash(name).map_err(status::of)?;
        let passwords = self.node.passwords();
        let checked = passwords.check(&context.meter, name, hash, password.to_owned());
        if checked.await? {
            Ok(())
        } else {
            Err(status::of(AuthError::Failed))
        }
    }
}
