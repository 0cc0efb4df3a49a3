//! Where `restore` and `recover` create new data, and how it takes the place of the old.

use std::path::PathBuf;

use crate::data;
use crate::host::Outcome;
use crate::host::settings::membership_settings;
use crate::plan::Steps;
use etcd_config::Config;
use etcd_pki::files;

/// The directories for new data, each with the path of the data in it; in the order of
/// [`data::directories`].
pub(crate) fn staging(config: &Config) -> Vec<(PathBuf, PathBuf)> {
    let staged = data::directories(config).into_iter().map(|target| {
        let directory = data::beside(&target, ".restoring");
        let is_member_dir = target == config.member.member_dir();
        (
            directory.clone(),
            if is_member_dir {
                directory.join("member")
            } else {
                directory
            },
        )
    });
    staged.collect()
}

/// Removes what an earlier attempt has left. The service may not be allowed to create a dedicated
/// WAL directory, so that is created.
pub(crate) fn clear(config: &Config) -> Outcome {
    for ((directory, data), target) in staging(config).into_iter().zip(data::directories(config)) {
        files::remove(&directory)?;
        if directory == data && target.exists() {
            files::create_directory(&directory, files::FileAccess::of(&target)?)?;
        }
    }
    Ok(())
}

pub(crate) fn is_staged(config: &Config) -> bool {
    staging(config).iter().any(|(_, data)| data.exists())
}

pub(crate) fn discard(config: &Config) -> Outcome {
    let mut staged = staging(config).into_iter();
    Ok(staged.try_for_each(|(directory, _)| files::remove(&directory))?)
}

impl<'a> Steps<'a> {
    /// Moves the staged data into place. `is_pending`: whether an earlier step creates it.
    pub(crate) fn install(&mut self, config: &'a Config, is_pending: bool) {
        for ((_, data), target) in staging(config).into_iter().zip(data::directories(config)) {
            if is_pending || data.exists() {
                let what = format!("move the restored data to {}", target.display());
                self.change(
                    what,
                    async move { data::replace(&data, &target, "restore") },
                );
            }
        }
        self.then(async { discard(config) });
    }

    /// Updates the bootstrap settings, so that they agree with the new data, and a start without
    /// data fails instead of bootstrapping an empty cluster. A member whose settings are flags or
    /// YAML only gets a note.
    pub(crate) fn record_membership(&mut self, own_urls: &[String], cluster: &str) {
        let changes = membership_settings(own_urls, cluster.to_owned(), "existing");
        if let Err(error) = self.configure(changes, false) {
            let note = format!("set --initial-cluster={cluster} yourself: {error}");
            self.host.report.note(note);
        }
    }

    /// Removes the other hosts from the PKI, revokes the open tokens with them, and starts the
    /// agent.
    pub(crate) fn continue_alone(&mut self) {
        let what = "stop trusting the other hosts, and revoke open tokens";
        self.change_pki(what, |state| {
            let key = state.host_key.id().to_owned();
            if state.registry.current_hosts().count() > 1 {
                state.registry.remove_hosts(|id, _| id != key);
                state.registry.revoke_invitations();
            }
        });
        self.run_agent();
    }
}
