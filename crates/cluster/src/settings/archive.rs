//! Completes a new location of the archive with its credentials and its key, as this host has them.

use std::collections::BTreeSet;
use std::path::Path;

use crate::backup::{SETTINGS, TEMPORARY, store_prefix};
use crate::host::{Host, Outcome};
use crate::variables::{GOOGLE_KEY, GOOGLE_KEY_FILE, STORE};
use etcd_pki::{Error, Variables};
use etcd_tools::archive_keys::{IDENTITY_VARIABLE, RECIPIENTS_VARIABLE};
use etcd_tools::backup::{LOCATION_VARIABLE, UNENCRYPTED_VARIABLE};

impl Host {
    /// Does nothing unless `values` name a location. `recovery_keys` are those on the command line.
    pub(super) async fn complete_archive(
        &self,
        values: &mut Variables,
        recovery_keys: &BTreeSet<String>,
        environment: Vec<(String, String)>,
    ) -> Outcome {
        let Some(location) = values
            .get(LOCATION_VARIABLE)
            .filter(|it| !it.is_empty())
            .cloned()
        else {
            return Ok(());
        };
        let (mut own, is_new) = (self.own_variables()?, !self.archives_to(&location)?);
        // An earlier session's token does not belong to a new key.
        if environment.iter().any(|(name, _)| {
            name.contains("_KEY") || name.ends_with("_SECRET") || name == GOOGLE_KEY_FILE
        }) {
            own.extend(TEMPORARY.map(|name| (name.to_owned(), String::new())));
        }
        own.extend(environment);
        let prefix = store_prefix(&location);
        let credentials = STORE.iter().filter(|name| {
            prefix.is_some_and(|it| name.replace("GCE_", "GOOGLE_").starts_with(it))
        });
        values.extend(credentials.map(|name| ((*name).to_owned(), own[*name].clone())));
        // The other hosts lack the file.
        if let Some(path) = values
            .get_mut(GOOGLE_KEY_FILE)
            .map(std::mem::take)
            .filter(|it| !it.is_empty())
        {
            let file = std::fs::read(&path).map_err(Error::file("read", Path::new(&path)))?;
            let key: serde_json::Value = serde_json::from_slice(&file)
                .map_err(|_| format!("{GOOGLE_KEY_FILE} does not name a JSON file"))?;
            values.insert(GOOGLE_KEY.to_owned(), key.to_string());
            self.report.note(format!("all hosts get a copy of the key in {path}: after you replace it, export {GOOGLE_KEY_FILE} and set the location again"));
        }

        let registry = self.store.load()?.map(|it| it.registry).unwrap_or_default();
        let active = registry.active_archive_key().map(|(_, it)| it);
        // The key stays active after encryption was turned off, or its introduction rolled back.
        let is_in_use =
            active.is_some() && (self.uses_cluster_key()? || self.is_encryption_required().await?);
        let (mut identity, recipients) = (
            own[IDENTITY_VARIABLE].clone(),
            own[RECIPIENTS_VARIABLE].clone(),
        );
        let is_manual =
            !recipients.is_empty() || !identity.is_empty() && !self.uses_cluster_key()?;
        if recovery_keys.is_empty() {
            if is_new && !is_manual && active.is_none() && registry.pending_archive_key().is_some()
            {
                return Err("enabling encryption was interrupted: repeat that command, with its recovery keys".into());
            }
        } else if is_manual {
            return Err(format!(
                "{SETTINGS} has keys of its own: remove {IDENTITY_VARIABLE} and {RECIPIENTS_VARIABLE} there and use a new location, or \
                 omit the recovery keys"
            )
            .into());
        } else if is_in_use && active.is_some_and(|it| it.recovery_keys != *recovery_keys) {
            return Err("the archive has other recovery keys: replace them with etcd cluster rotate-backup-key".into());
        }
        if !is_manual && (!recovery_keys.is_empty() || is_new && is_in_use) {
            identity = self.cluster_key_path();
        }
        let allows_unencrypted = if is_new {
            ""
        } else {
            &own[UNENCRYPTED_VARIABLE]
        };
        for (name, value) in [
            (
                IDENTITY_VARIABLE,
                self.generalized(IDENTITY_VARIABLE, &identity)?,
            ),
            (RECIPIENTS_VARIABLE, recipients),
            (UNENCRYPTED_VARIABLE, allows_unencrypted.to_owned()),
        ] {
            values.entry(name.to_owned()).or_insert(value);
        }
        if values[IDENTITY_VARIABLE].is_empty() && !recovery_keys.is_empty() {
            return Err(format!(
                "an empty {IDENTITY_VARIABLE} turns encryption off: omit it, or the recovery keys"
            )
            .into());
        }
        Ok(())
    }
}
