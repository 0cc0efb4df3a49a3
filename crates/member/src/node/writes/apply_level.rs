//! Keeps entries out of the log that a member of an earlier release would apply differently (ADR
//! 47).

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http::{Request, StatusCode, Uri};

use crate::node::error::NodeError;
use crate::node::handle::NodeHandle;
use etcd_base::pb::Renewals;
use etcd_base::types::{LeaseId, MemberId};
use etcd_core::auth::{Access, Caller};
use etcd_core::machine::{Command, apply_level, permissions_level};
use etcd_core::membership::Member;

/// The path on the peer port at which a member reports its apply level.
pub const APPLY_LEVEL_PATH: &str = "/members/apply-level";

/// Interval at which new peer connections are noticed.
const INTERVAL: Duration = Duration::from_millis(100);

/// Asks each member for its level once per connection, so that it is known while that member is
/// down. Never ends.
pub(crate) async fn learn(node: NodeHandle) {
    let mut asked = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let membership = node.view().membership.clone();
        let is_member = |id: &u64| membership.member(MemberId(*id)).is_some();
        asked.retain(|id, _| is_member(id));
        node.shared
            .apply_levels
            .lock()
            .retain(|id, _| is_member(id));
        for member in membership.members() {
            if let Some(since) = node.peers().connected_since(MemberId(member.id))
                && asked.insert(member.id, since) != Some(since)
            {
                // It may have restarted with another release. After an error, its level stays
                // unknown.
                node.shared.apply_levels.lock().remove(&member.id);
                if let Ok(level) = node.apply_level_of(member).await {
                    node.shared.apply_levels.lock().insert(member.id, level);
                }
            }
        }
    }
}

impl NodeHandle {
    /// The lowest apply level at which a command would have etcd's effect now.
    pub(crate) fn needed_apply_level(&self, caller: &Caller, command: &Command) -> u32 {
        let lease = |id| {
            let zones = self.shared.lease_zones.read();
            let zones = zones.as_ref();
            zones.map_or(Ok(()), |it| it.check(caller, Access::Write, LeaseId(id)))
        };
        apply_level(command).max(permissions_level(
            &self.view().auth,
            caller,
            command,
            &lease,
        ))
    }

    /// Fails unless every member runs upstream etcd, or a release with at least this apply level.
    pub(crate) async fn require_apply_level(&self, level: u32) -> Result<(), NodeError> {
        // A member may just have been added.
        self.read_index().await?;
        let membership = self.view().membership.clone();
        let others = membership
            .members()
            .filter(|it| it.id != self.identity().member_id.0);
        let checks = others.map(async |member| {
            let last = self.shared.apply_levels.lock().get(&member.id).copied();
            let found = match (last, self.peers().connected_since(MemberId(member.id))) {
                (Some(last), None) if last >= level => Ok(last),
                _ => self
                    .apply_level_of(member)
                    .await
                    .or_else(|error| last.ok_or(error)),
            };
            if let Ok(found) = found {
                // Remember the level, because the entry's header gets the lowest known level of all
                // members.
                self.shared.apply_levels.lock().insert(member.id, found);
            }
            let reason = match found {
                Ok(found) if found >= level => return Ok(()),
                Ok(_) => "runs one: upgrade it".to_owned(),
                // A member without a name has never started, so it is treated like one that is
                // added later.
                Err(_) if member.name.is_empty() => return Ok(()),
                Err(error) => {
                    format!("is unreachable ({error}): start it, or remove it from the cluster")
                }
            };
            Err(NodeError::EarlierRelease(format!(
                "member {:x} {reason}",
                member.id
            )))
        });
        try_join_all(checks).await.map(drop)
    }

    /// Asks a member for its apply level. Upstream etcd defines the correct behaviour, so it counts
    /// as `u32::MAX`.
    async fn apply_level_of(&self, member: &Member) -> io::Result<u32> {
        let get = |path| {
            let mut request = Request::new(Bytes::new());
            *request.uri_mut() = Uri::from_static(path);
            request
        };
        let mut response = self.shared.ask(member, &get(APPLY_LEVEL_PATH)).await?;
        if response.status() == StatusCode::NOT_FOUND {
            // Tell an earlier release from upstream etcd: only the former has this POST route, and
            // answers a GET with 405.
            response = self.shared.ask(member, &get(Renewals::PATH)).await?;
        }
        match response.status() {
            StatusCode::OK => Ok(serde_json::from_slice(response.body())?),
            StatusCode::METHOD_NOT_ALLOWED => Ok(0),
            StatusCode::NOT_FOUND => Ok(u32::MAX),
            status => Err(io::Error::other(format!("HTTP status {status}"))),
        }
    }
}
