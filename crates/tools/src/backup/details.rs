//! What an archiver reports about its archive: the location, the encryption and the last
//! verification.
//!
//! `etcd-archive-verify.service` leaves its result in the archiver's state directory. It then needs
//! neither a reachable member nor a writable archive, whose failures are what it may have to
//! report.

use std::fs::Permissions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::log;
use super::settings::{LOCATION_VARIABLE, configured_variables, state_directory};
use crate::archive_keys::variable;
use etcd_archive::{KeySet, Name, at_millisecond};
use etcd_base::disk::sync_parent;
use etcd_base::pb::archivepb::BackupDetails;
use etcd_config::host_root;

/// The file in the state directory that names the last log file that the archiver has uploaded.
pub const LAST_SENT: &str = "queue/last-sent";
const FILE: &str = ".verification";
/// Those of the two archivers' units, relative to the host's root.
const STATE_DIRECTORIES: [&str; 2] = ["var/lib/etcd-backup", "var/lib/etcd-archiver"];

#[derive(Deserialize, Serialize)]
struct VerificationRecord {
    location: String,
    unix_milliseconds: i64,
    error: Option<String>,
    /// Until when the older files that were due have passed.
    #[serde(default)]
    passed_milliseconds: Option<i64>,
}

impl VerificationRecord {
    fn is_of(&self, location: &str) -> bool {
        self.location.trim_end_matches('/') == public_location(location).trim_end_matches('/')
    }
}

/// When the last scheduled verification of a location began that has passed.
pub(super) fn last_passed(state: &Path, location: &str) -> Option<Timestamp> {
    let record = match read_record(&state.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        // A killed run has left no time, so everything is due.
        Err(_) => return Some(Timestamp::UNIX_EPOCH),
        Ok(record) => record,
    };
    (record
        .passed_milliseconds
        .filter(|_| record.is_of(location)))
    .map(at_millisecond)
}

/// When this host has last verified a location, and the error if that has failed.
pub fn last_verification(state: &Path, location: &str) -> Option<(Timestamp, Option<String>)> {
    let path = state.join(FILE);
    match read_record(&path) {
        Ok(record) => record
            .is_of(location)
            .then(|| (at_millisecond(record.unix_milliseconds), record.error)),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            let error = format!(
                "it has left no readable result in {}: {error}",
                path.display()
            );
            Some((Timestamp::now(), Some(error)))
        }
    }
}

/// The location of the last verification.
pub(super) fn verified_location(state: &Path) -> Option<String> {
    Some(read_record(&state.join(FILE)).ok()?.location)
}

/// Lets the archiver of this host report a verification by hand, if that was of its timeline. One
/// of the latest state alone ends no failure, which may be about an older file.
pub(crate) fn record_manual_verification(
    location: &str,
    selector: Option<&str>,
    is_complete: bool,
    error: Option<String>,
) {
    let configured = variable(
        LOCATION_VARIABLE,
        &configured_variables().unwrap_or_default(),
    );
    let is_own =
        configured.is_some_and(|it| it.trim_end_matches('/') == location.trim_end_matches('/'));
    // A scheduled verification records its own result.
    if !is_own || state_directory().is_some() {
        return;
    }
    let states = STATE_DIRECTORIES.map(|it| host_root().join(it));
    let is_selected = |state: &&PathBuf| {
        let last_sent = std::fs::read_to_string(state.join(LAST_SENT)).unwrap_or_default();
        let is_own =
            |it| Name::parse(&last_sent).is_some_and(|name| name.timeline().is_selected_by(it));
        state.join(LAST_SENT).exists() && selector.is_none_or(is_own)
    };
    for state in states.iter().filter(is_selected) {
        let has_failed = match read_record(&state.join(FILE)) {
            Ok(record) => record.error.is_some(),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        let passed = match &error {
            // The scheduled verification then reads everything, until that passes.
            Some(_) => Some(Timestamp::UNIX_EPOCH),
            None if is_complete => Some(Timestamp::now()),
            None if has_failed => continue,
            None => last_passed(state, location),
        };
        if let Err(error) = record_verification(state, location, error.clone(), passed) {
            log::warn(format_args!(
                "cannot save the result in {}: {error}",
                state.display()
            ));
        }
    }
}

/// Saves the result of a verification that has just ended.
pub(super) fn record_verification(
    state: &Path,
    location: &str,
    error: Option<String>,
    passed: Option<Timestamp>,
) -> io::Result<()> {
    let record = VerificationRecord {
        location: public_location(location),
        unix_milliseconds: Timestamp::now().as_millisecond(),
        error,
        passed_milliseconds: passed.map(Timestamp::as_millisecond),
    };
    // Root may be writing in the service's directory, so no link is followed.
    let mut file = tempfile::NamedTempFile::new_in(state)?;
    file.write_all(&serde_json::to_vec(&record)?)?;
    file.as_file()
        .set_permissions(Permissions::from_mode(0o644))?;
    file.as_file().sync_all()?;
    file.persist(state.join(FILE))?;
    sync_parent(&state.join(FILE))
}

/// Saves the result of a verification that was killed, unless a failure with a reason is saved.
pub(super) fn record_unknown_failure(state: &Path) -> io::Result<()> {
    let path = state.join(FILE);
    if read_record(&path).is_ok_and(|record| record.error.is_some()) {
        return Ok(());
    }
    // An empty file counts as a failure, and needs no space.
    let _ = std::fs::remove_file(&path);
    std::fs::write(path, "")
}

fn read_record(path: &Path) -> io::Result<VerificationRecord> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// Omits the parts of a URL that may be credentials.
pub(crate) fn public_location(location: &str) -> String {
    let Some((scheme, rest)) = location.trim().split_once("://") else {
        return location.trim().to_owned();
    };
    // A user without a password is the name of a container in Azure.
    let login = rest
        .rsplit_once('@')
        .filter(|(login, _)| login.contains(':'));
    let rest = login.map_or(rest, |(_, rest)| rest);
    format!(
        "{scheme}://{}",
        rest.split(['?', '#']).next().unwrap_or(rest)
    )
}

#[derive(Clone)]
pub(super) struct ArchiveDescription {
    pub(super) location: String,
    /// `None`: it is not encrypted.
    pub(super) keys: Option<KeySet>,
    /// The state directory, if the archiver has one.
    pub(super) state: Option<PathBuf>,
}

impl ArchiveDescription {
    pub(super) fn details(&self) -> BackupDetails {
        let mut details = BackupDetails {
            location: public_location(&self.location),
            is_encrypted: self.keys.is_some(),
            // Archivers of 0.7.0 delete nothing beside one that does not say so.
            follows_retention: true,
            keys: self.keys.map(|it| it.to_string()).unwrap_or_default(),
            ..BackupDetails::default()
        };
        let state = self.state.as_ref();
        if let Some((time, error)) = state.and_then(|it| last_verification(it, &self.location)) {
            let age = Timestamp::now().duration_since(time).as_millis();
            details.verification_age_milliseconds = Some(u64::try_from(age).unwrap_or(0));
            details.verification_error = error.unwrap_or_default();
        }
        details
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_have_no_credentials() {
        for (location, public) in [
            ("s3://id:se/c?ret@bucket/a", "s3://bucket/a"),
            ("az://container/a?sig=secret", "az://container/a"),
            ("abfs://container@account/a", "abfs://container@account/a"),
            ("/srv/a:b@c?", "/srv/a:b@c?"),
        ] {
            assert_eq!(public_location(location), public);
        }
    }

    #[test]
    fn a_verification_only_counts_for_its_location() {
        let state = tempfile::tempdir().unwrap();
        let archive = ArchiveDescription {
            location: "/new".to_owned(),
            keys: None,
            state: Some(state.path().to_owned()),
        };
        record_verification(state.path(), "/old", None, None).unwrap();
        assert_eq!(archive.details().verification_age_milliseconds, None);
        record_verification(state.path(), "/new/", Some("gap".to_owned()), None).unwrap();
        record_unknown_failure(state.path()).unwrap();
        assert_eq!(archive.details().verification_error, "gap");
        record_verification(state.path(), "/new", None, None).unwrap();
        record_unknown_failure(state.path()).unwrap();
        assert!(
            archive
                .details()
                .verification_error
                .contains("no readable result")
        );
        assert_eq!(
            last_passed(state.path(), "/new"),
            Some(Timestamp::UNIX_EPOCH)
        );
    }
}
