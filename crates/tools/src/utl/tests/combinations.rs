//! No flag that etcd lacks is silently ignored because of another flag, in `etcdctl` or `etcdutl`.

use std::collections::BTreeSet;

use crate::utl::PROGRAM;
use etcd_cli::{Path, Program};

/// The flags that etcd lacks. Before you add one, compare it with every other flag of its command,
/// and declare the pointless combinations with `Flag::needing` and `Flag::excluding`.
const REVIEWED: &str = "\
etcdctl defrag: data-dir
etcdctl export: at revision from timeline accept-earlier identity allow-unencrypted snapshot
etcdctl get: tree decode at from timeline accept-earlier identity allow-unencrypted
etcdctl history: prefix since until deleted diff keys-only from timeline identity allow-unencrypted snapshot kubernetes-prefix
etcdctl import: delete-missing prefix expired-leases kubernetes-prefix controllers-stopped allow-claim allow-duplicate allow-encryption-key diff dry-run yes
etcdctl member add: promote force
etcdctl member ok-to-stop: wait
etcdctl member replace: peer-urls force drop-v2-keys
etcdctl quota set: bytes history-bytes keys
etcdctl restore: prefix exact-key kubernetes-namespace undelete undo at revision from timeline accept-earlier identity allow-unencrypted snapshot delete-newer \
    expired-leases kubernetes-prefix controllers-stopped allow-claim allow-duplicate allow-encryption-key diff dry-run yes
etcdctl snapshot archive: window keep-hourly keep-daily keep-weekly once compress identity recipients allow-unencrypted identity-source wal-dir metrics
etcdctl snapshot report: snapshot-age forget archiver recovery-key-unverified location encrypted
etcdctl snapshot restore: data-dir wal-dir initial-cluster initial-cluster-token initial-advertise-peer-urls name skip-hash-check \
    initial-memory-map-size bump-revision mark-compacted
etcdctl top: interval clients prefixes
etcdctl usage: depth sort limit idle-since
etcdctl version: release
etcdutl backup list: from
etcdutl backup retention: from window keep-hourly keep-daily keep-weekly dry-run
etcdutl backup run: now verify
etcdutl backup verify: from timeline identity allow-unencrypted scratch-dir max-age all since
etcdutl log: from timeline identity allow-unencrypted data-dir wal-dir key prefix
etcdutl migrate: dry-run drop-v2-keys to wal-dir
etcdutl snapshot restore: format disable-auth omit-damaged from at revision index timeline accept-earlier identity allow-unencrypted
etcdutl snapshot save: data-dir wal-dir omit-damaged from at revision timeline accept-earlier bump-revision mark-compacted identity allow-unencrypted
etcdutl snapshot status: identity allow-unencrypted
etcdutl version: release";

static ETCDCTL: Program = crate::ctl::PROGRAM;

fn collect(path: &Path, lines: &mut BTreeSet<String>) {
    let (flags, is_ours) = (path.flags(), path.0.iter().any(|it| it.beyond));
    for flag in path.local_flags() {
        for name in flag.needs.iter().chain(flag.excludes) {
            assert!(
                flags.find(name).is_some(),
                "{} has no --{name}",
                path.text()
            );
        }
    }
    let ours = path
        .command()
        .flags
        .iter()
        .filter(|it| is_ours || it.beyond);
    let ours: Vec<_> = ours.map(|it| it.name).collect();
    if !ours.is_empty() {
        lines.insert(format!("{}: {}", path.text(), ours.join(" ")));
    }
    for child in path.command().children {
        collect(&Path([&path.0[..], &[*child]].concat()), lines);
    }
}

#[test]
fn every_flag_has_been_reviewed() {
    let mut lines = BTreeSet::new();
    for program in [&ETCDCTL, &PROGRAM] {
        collect(&Path(vec![program.root]), &mut lines);
    }
    let reviewed = REVIEWED.lines().map(str::to_owned).collect();
    let differing: Vec<_> = lines.symmetric_difference(&reviewed).collect();
    assert!(differing.is_empty(), "{differing:#?}");
}

#[test]
fn pointless_combinations_get_a_warning() {
    for (line, expected) in [
        (
            "etcdctl get a --tree --decode",
            "--tree does not work with --decode",
        ),
        ("etcdctl get a --tree --count-only", "with --count-only"),
        ("etcdctl get a --decode -w json", "with --write-out"),
        (
            "etcdctl get a --decode --print-value-only",
            "with --print-value-only",
        ),
        ("etcdctl defrag --data-dir=d --cluster", "with --cluster"),
        (
            "etcdctl snapshot archive --once --keep-daily=1",
            "with --keep-daily",
        ),
        (
            "etcdctl snapshot report --forget --recovery-key-unverified",
            "with --forget",
        ),
        ("etcdutl migrate --dry-run --to=3.6", "with --to"),
        ("etcdutl migrate --to=3.6 --force", "with --force"),
        (
            "etcdutl migrate --to=3.6 --drop-v2-keys",
            "requires --dry-run",
        ),
        (
            "etcdutl migrate --target-version=3.6 --wal-dir=w",
            "requires --dry-run or --to",
        ),
        (
            "etcdutl snapshot restore f --chain=t",
            "--timeline is ignored: it requires --from",
        ),
        (
            "etcdutl snapshot restore f --from=a --skip-hash-check",
            "with --skip-hash-check",
        ),
        (
            "etcdutl log --data-dir=d --timeline=t",
            "--timeline does not work with --data-dir",
        ),
    ] {
        let (name, args) = line.split_once(' ').unwrap();
        let program = if name == "etcdctl" {
            &ETCDCTL
        } else {
            &PROGRAM
        };
        let args: Vec<_> = args.split(' ').map(Vec::from).collect();
        let (path, rest) = etcd_cli::find::find(program.root, &args).unwrap();
        let mut flags = path.flags();
        flags.parse(&rest).unwrap();
        let message = flags.ignored().unwrap_or_default();
        assert!(message.contains(expected), "{line}: {message}");
    }
}
