//! Whether the cluster requires encrypted archives (ADR 52).

use crate::api::{Api, deadline};
use crate::host::service::{self, MEMBER};
use crate::host::{Host, Outcome};
use crate::plan::Steps;
use etcd_base::pb::etcdserverpb::{AuthRoleAddRequest, AuthRoleListRequest};
use etcd_base::pb::inspectpb::BackupsRequest;
use etcd_client::{Client, Error};
use etcd_core::auth::ENCRYPTION_ROLE;
use etcd_tools::archive_keys::IDENTITY_VARIABLE;

const REQUIRE: &str = "make the members refuse archivers that do not encrypt";

async fn has_role(client: &Client) -> Result<bool, Error> {
    let listed = client.role_list(AuthRoleListRequest {}, deadline()).await?;
    Ok(listed.roles.iter().any(|it| it == ENCRYPTION_ROLE))
}

impl Host {
    /// Whether the cluster requires encrypted backups. Returns false if this host does not run a
    /// member of the cluster yet.
    pub(crate) async fn is_encryption_required(&self) -> Outcome<bool> {
        let Some(state) = self.store.load()? else {
            return Ok(false);
        };
        if !self.is_configured(&self.service_config()?.config)
            || self.needs_restart()?
            || !service::is_ready(MEMBER).await?
        {
            return Ok(false);
        }
        Api::new(self, &state).call("for a quorum", has_role).await
    }

    /// Requires encryption again after a restore to an earlier time. The shared archive key shows
    /// that it was required, because the two are introduced together and the key is not restored.
    pub(crate) async fn keep_encryption_required(&self) -> Outcome {
        if !self.uses_cluster_key()? || self.is_encryption_required().await? {
            return Ok(());
        }
        let api = Api::new(self, &self.store.state()?);
        self.step(REQUIRE, api.add_role(ENCRYPTION_ROLE)).await
    }

    /// Adds a note if the restored data and this host's backup settings disagree about encryption.
    /// The requirement is stored in the data, so a restore can change it.
    pub(crate) async fn compare_encryption(&self) -> Outcome {
        if self.backup_location()?.is_none() {
            return Ok(());
        }
        match (self.is_encryption_required().await?, self.backup_setting(IDENTITY_VARIABLE)?) {
            (true, None) => self.report.note(format!(
                "THIS HOST'S BACKUPS HAVE STOPPED, because the data requires encryption: run etcd cluster set with a new \
                 ETCD_BACKUP_TO and ETCD_BACKUP_RECIPIENTS, or etcdctl role delete {ENCRYPTION_ROLE}"
            )),
            (false, Some(_)) => self.report.note(format!("the restored data does not require encrypted backups: run etcdctl role add {ENCRYPTION_ROLE}")),
            _ => {}
        }
        Ok(())
    }

    /// Fails if the members would refuse an archiver that does not encrypt, as after the restore of
    /// an encrypted archive.
    pub(crate) async fn check_unencrypted_allowed(&self) -> Outcome {
        if self.is_encryption_required().await? {
            return Err(format!("this cluster requires encrypted backups: add ETCD_BACKUP_RECIPIENTS=KEY to etcd cluster set, or run etcdctl role delete {ENCRYPTION_ROLE}").into());
        }
        Ok(())
    }
}

impl Steps<'_> {
    /// Makes the members refuse archivers that do not encrypt. The encrypted archive must have a
    /// snapshot by now, or the cluster could be left without any backup.
    pub(crate) fn require_encryption(&mut self) {
        let host = self.host;
        let add = async |client: &Client| {
            let reports = client
                .backups(BackupsRequest::default(), deadline())
                .await?
                .backups;
            let mut details = reports
                .iter()
                .filter(|report| !report.is_snapshot_only)
                .flat_map(|report| &report.details);
            if !details.any(|details| details.is_encrypted) {
                return Err(Error::Local("none reports that it encrypts yet. If that lasts, see journalctl -u etcd-backup".to_owned()));
            }
            if !has_role(client).await? {
                let name = ENCRYPTION_ROLE.to_owned();
                client
                    .role_add(AuthRoleAddRequest { name }, deadline())
                    .await?;
            }
            Ok(())
        };
        self.change(REQUIRE, async move {
            let state = host.store.state()?;
            Api::new(host, &state).call("for an archiver", add).await
        });
    }
}
