//! The flags of `restore`, checked before anything is read.

use std::path::{Path, PathBuf};

use jiff::{Timestamp, ZonedDateTime};

use super::plan::RestorePolicy;
use super::selection::{self, Selector};
use crate::archive_keys::{ALLOW_UNENCRYPTED, IDENTITY};
use crate::recovery_flags::{ACCEPT_EARLIER, AT, FROM, REVISION, TIMELINE};
use etcd_archive::parse_time;
use etcd_base::go::quote;
use etcd_cli::exit::Failure;
use etcd_cli::{Flag, Invocation};

const NAMESPACE: &str = "kubernetes-namespace";
const REGISTRY: &str = "kubernetes-prefix";

pub(super) const FLAGS: &[Flag] = &[
    Flag::text("prefix", "restore the keys with this prefix; may be repeated"),
    // `--key` is the global flag for the client certificate's key.
    Flag::text("exact-key", "restore this key only; may be repeated"),
    Flag::text(NAMESPACE, "restore this Kubernetes namespace with its objects, except events"),
    Flag::text(REGISTRY, "the --etcd-prefix of kube-apiserver")
        .or("/registry")
        .needing(&[NAMESPACE]),
    AT,
    REVISION,
    FROM,
    TIMELINE,
    ACCEPT_EARLIER,
    IDENTITY,
    ALLOW_UNENCRYPTED,
    Flag::text("snapshot", "restore the keys from this snapshot file"),
    Flag::bool("delete-newer", "delete keys that did not exist at the recovery target"),
    Flag::text(
        "expired-leases",
        "keys whose lease no longer exists: skip, or detach to restore them as permanent keys (default: skip them and fail)",
    )
    .offering(&["skip", "detach"]),
    Flag::bool("dry-run", "show the difference and write nothing"),
    Flag::bool("yes", "do not prompt for confirmation"),
];

/// Where the earlier state comes from.
pub(super) enum PastState {
    HistoryAt(Timestamp),
    History(i64),
    /// Without a revision, its last one.
    Snapshot(PathBuf, Option<i64>),
    /// Which point in it is up to the flags.
    Archive,
}

pub(super) struct RestoreOptions {
    pub(super) selection: Vec<Selector>,
    /// Narrows the selection, once the source is open.
    pub(super) namespace: Option<String>,
    pub(super) wanted: PastState,
    pub(super) policy: RestorePolicy,
    /// Whether the user has agreed to leave out keys whose lease is gone.
    pub(super) accepts_skipped: bool,
    pub(super) is_dry_run: bool,
    pub(super) is_confirmed: bool,
}

impl RestoreOptions {
    pub(super) fn read(invocation: &Invocation) -> Result<Self, Failure> {
        invocation.takes(
            ..=0,
            "restore takes no arguments: select keys with --prefix or --exact-key",
        )?;
        let flags = &invocation.flags;
        for name in [
            AT.name,
            FROM.name,
            TIMELINE.name,
            "snapshot",
            NAMESPACE,
            REGISTRY,
        ] {
            if flags.is_given(name) && flags.bytes(name).is_empty() {
                return Err(empty(name));
            }
        }
        if flags.is_given(NAMESPACE) && (flags.is_given("prefix") || flags.is_given("exact-key")) {
            return Err(Failure::args(
                "--kubernetes-namespace cannot be combined with --prefix or --exact-key: restore the other keys with a second command",
            ));
        }
        let leases = flags.text("expired-leases");
        if flags.is_given("expired-leases") && !["skip", "detach"].contains(&leases.as_str()) {
            let leases = quote(leases);
            return Err(Failure::args(format!(
                "--expired-leases={leases}: choose skip or detach"
            )));
        }
        Ok(Self {
            selection: selection(invocation)?,
            namespace: flags.is_given(NAMESPACE).then(|| flags.text(NAMESPACE)),
            wanted: wanted(invocation)?,
            policy: RestorePolicy {
                deletes_newer: flags.bool("delete-newer"),
                detaches: leases == "detach",
                is_namespace: flags.is_given(NAMESPACE),
            },
            accepts_skipped: leases == "skip",
            is_dry_run: flags.bool("dry-run"),
            is_confirmed: flags.bool("yes"),
        })
    }
}

fn empty(flag: &str) -> Failure {
    Failure::args(format!("--{flag} is empty: is a shell variable not set?"))
}

/// Parses the command line again, flag by flag: list flags would split keys at commas, and text
/// flags keep one value.
fn selection(invocation: &Invocation) -> Result<Vec<Selector>, Failure> {
    let mut selectors = Vec::new();
    let mut rest = invocation.argv.get(1..).unwrap_or_default();
    while !rest.is_empty() {
        let mut flags = invocation.path.flags();
        // A flag that fails alone takes the next word as its value.
        let words = if flags.parse(&rest[..1]).is_ok() {
            1
        } else {
            2
        };
        let (flag, others) = rest.split_at(words.min(rest.len()));
        flags.parse(flag).map_err(Failure::args)?;
        rest = others;
        if flags.is_given(NAMESPACE) {
            if !selectors.is_empty() {
                return Err(Failure::args("restore one Kubernetes namespace at a time"));
            }
            // kube-apiserver treats its prefix as an absolute path.
            let registry = invocation.flags.text(REGISTRY);
            let parts = registry.split('/').filter(|part| !part.is_empty());
            selectors.push(Selector {
                key: parts
                    .fold("/".to_owned(), |path, part| path + part + "/")
                    .into(),
                is_prefix: true,
            });
        }
        for (name, is_prefix) in [("prefix", true), ("exact-key", false)] {
            match flags.bytes(name) {
                _ if !flags.is_given(name) => {}
                key if key.is_empty() => return Err(empty(name)),
                key => selectors.push(Selector {
                    key: key.into(),
                    is_prefix,
                }),
            }
        }
    }
    if selectors.is_empty() {
        Err(Failure::args(
            "select the keys to restore with --prefix or --exact-key",
        ))
    } else {
        Ok(selection::disjoint(selectors))
    }
}

fn wanted(invocation: &Invocation) -> Result<PastState, Failure> {
    let flags = &invocation.flags;
    let rejected = |message: &str| Err(Failure::args(message));
    let revision = match i64::try_from(flags.uint(REVISION.name)) {
        _ if !flags.is_given(REVISION.name) => None,
        Ok(revision @ 1..) => Some(revision),
        _ => return rejected("--revision is out of range: revisions begin at 1"),
    };
    let time = flags.is_given(AT.name).then(|| flags.text(AT.name));
    let time = time.map(|text| parse_time(&text, &ZonedDateTime::now()));
    let time = time.transpose().map_err(Failure::args)?;
    if time.is_some() && revision.is_some() {
        return rejected("--at and --revision are mutually exclusive");
    }
    let has_from = flags.is_given(FROM.name);
    let snapshot = match (flags.is_given("snapshot"), has_from) {
        (true, true) => return rejected("--from and --snapshot are mutually exclusive"),
        (true, false) => Some(flags.text("snapshot")),
        (false, _) => Some(flags.text(FROM.name)).filter(|from| Path::new(from).is_file()),
    };
    let is_archive = has_from && snapshot.is_none();
    for name in [TIMELINE.name, ACCEPT_EARLIER.name] {
        if flags.is_given(name) && !is_archive {
            return rejected(&format!(
                "--{name} requires an archive: specify it with --from"
            ));
        }
    }
    for name in [IDENTITY.name, ALLOW_UNENCRYPTED.name] {
        if flags.is_given(name) && !is_archive && snapshot.is_none() {
            return rejected(&format!("--{name} requires --from or --snapshot"));
        }
    }
    match (snapshot, time, revision) {
        (Some(_), Some(_), _) => rejected(
            "a snapshot file has no timestamps: omit --at to restore its latest state, or use --revision",
        ),
        (Some(path), None, _) => Ok(PastState::Snapshot(path.into(), revision)),
        // The latest state is the one with the accident.
        (None, None, None) => rejected("specify a recovery target with --at or --revision"),
        _ if is_archive => Ok(PastState::Archive),
        (None, Some(time), _) => Ok(PastState::HistoryAt(time)),
        (None, None, Some(revision)) => Ok(PastState::History(revision)),
    }
}
