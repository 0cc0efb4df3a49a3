//! Keeps a restore from bringing back access that the cluster has since withdrawn.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use etcd_base::pb::authpb::User;
use etcd_config::Config;
use etcd_storage::store::{Bucket, BucketRow};
use prost::Message;

use crate::api::Api;
use crate::cert::password::revoke_all;
use crate::host::restore_journal::{AccessPath, RestoredAccess};
use crate::host::{Host, Outcome};
use crate::membership::init::{enable_auth, require_tls_only};

/// Compares the restored data with the old. `earlier` is of the restore that created the old data:
/// what that one has brought back and not checked is no choice of an operator.
pub(super) fn compare(
    restored: &[BucketRow],
    old: Option<&[BucketRow]>,
    earlier: Option<&RestoredAccess>,
) -> RestoredAccess {
    let mut chosen = old.map(access_in).unwrap_or_default();
    chosen.retain(|it| earlier.is_none_or(|earlier| !earlier.unchecked.contains(it)));
    let (kept, unchecked) = access_in(restored)
        .into_iter()
        .partition(|it| chosen.contains(it));
    RestoredAccess { kept, unchecked }
}

fn access_in(rows: &[BucketRow]) -> BTreeSet<AccessPath> {
    let users = rows.iter().filter(|it| it.bucket == Bucket::AuthUsers);
    let passwords = users.filter_map(|it| {
        let hash = User::decode(&*it.value).ok()?.password;
        Some(AccessPath::Password {
            user: String::from_utf8_lossy(&it.key).into(),
            fingerprint: hex::encode(digest(&SHA256, &hash)),
        })
    });
    let is_open = !rows.iter().any(BucketRow::is_auth_enabled);
    passwords
        .chain(is_open.then_some(AccessPath::Open))
        .collect()
}

/// Puts back the protections that the restored data is too old to have. This needs a quorum.
pub(super) async fn protect(host: &Host, config: &Config, kept: &BTreeSet<AccessPath>) -> Outcome {
    if let Some(state) = host
        .store
        .load()?
        .filter(|it| host.is_configured(config) && it.own().is_ok())
    {
        host.keep_encryption_required().await?;
        let api = Api::new(host, &state);
        if !api.is_auth_enabled().await? {
            if kept.contains(&AccessPath::Open) || require_tls_only(&api.members().await?).is_err()
            {
                host.report.note("authentication is still disabled, so every certificate has full access: enable it with etcd cluster init");
            } else {
                enable_auth(host, &api).await?;
                host.report.note("the restored data had authentication disabled, and may lack your applications' users: repeat etcd cert issue for each");
            }
        }
        // A password can only be checked once authentication is enabled.
        let is_reverted = |name: &String| {
            let is_of_user =
                |it: &_| matches!(it, AccessPath::Password { user, .. } if user == name);
            !kept.iter().any(is_of_user)
        };
        Box::pin(revoke_all(host, &state, is_reverted)).await?;
        host.compare_encryption().await?;
    }
    Ok(())
}
