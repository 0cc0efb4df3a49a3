//! Ends a simple token on all members.
//!
//! Each member has its own table of tokens. The others are told directly, because upstream etcd
//! could not apply a log entry for this.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{AUTHORIZATION, HeaderValue};
use http::{Method, Request, Uri};

use crate::node::error::NodeError;
use crate::node::handle::Node;

/// Where a member is told to end the token in the header `Authorization`.
pub const LOGOUT_PATH: &str = "/members/logout";
/// How long another member may take.
const TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Ends a token on this member, after its login has been applied here.
    pub async fn end_token(&self, token: &str) -> Result<(), NodeError> {
        if self.token_user(token).await?.is_none() {
            return Ok(());
        }
        self.tokens.with(|tokens, _| tokens.remove(token));
        // Without a checkpoint, the start after a crash would apply the login again.
        self.storage.with_store(|_| ()).await
    }

    /// Tells the other members to end a token. Returns the names of those that have not confirmed.
    pub async fn end_token_elsewhere(&self, token: &HeaderValue) -> Vec<String> {
        let mut request = Request::new(Bytes::new());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(LOGOUT_PATH);
        request.headers_mut().insert(AUTHORIZATION, token.clone());
        let (own, membership) = (self.identity().member_id.0, self.view().membership.clone());
        // A member without a name has never started.
        let others = membership.members();
        let others = others.filter(|it| it.id != own && !it.name.is_empty());
        let asking = others.map(async |member| {
            let response = tokio::time::timeout(TIMEOUT, self.client.ask(member, &request)).await;
            let has_ended = matches!(response, Ok(Ok(it)) if it.status().is_success());
            (!has_ended).then(|| member.name.clone())
        });
        join_all(asking).await.into_iter().flatten().collect()
    }
}
