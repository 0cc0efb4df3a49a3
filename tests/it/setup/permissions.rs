//! The commands with which the Ansible role applies an inventory's permissions, against a model.
//! `PERMISSIONS_SEED` selects another sequence.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::INIT;
use super::host::Host;

const NAMES: [&str; 2] = ["db", "web"];
const PREFIXES: [&str; 3] = ["/a/", "/a/b=c/", "/é/"];

#[derive(Clone, Copy, Default)]
struct Grant {
    /// `Some(false)`: only for reading.
    is_writable: Option<bool>,
    is_recorded: bool,
}

/// The prefixes in a section of `etcdctl role get`.
fn granted(host: &Host, name: &str, section: &str) -> BTreeSet<String> {
    let shown = host.etcdctl(&format!("role get {name}"));
    let lines = shown.lines().skip_while(|line| *line != section).skip(1);
    let prefixes =
        lines.map_while(|line| Some(line.split_once("(prefix ")?.1.trim_end_matches(')')));
    prefixes.map(str::to_owned).collect()
}

#[test]
fn only_recorded_permissions_are_revoked_and_all_others_are_reported() {
    let seed = std::env::var("PERMISSIONS_SEED").map_or(1, |it| it.parse().unwrap());
    let mut random = StdRng::seed_from_u64(seed);
    let host = Host::new("a");
    host.etcd(INIT);
    let (mut model, mut reached) = (BTreeMap::<_, Grant>::new(), BTreeSet::new());
    for name in NAMES {
        // As in the data of 0.6.0, which has no record.
        host.etcd(&format!("cert issue {name} --prefix /a/"));
        model.entry((name, "/a/")).or_default().is_writable = Some(true);
    }
    let mut known_names = BTreeSet::new();
    for round in 0..25 {
        let name = *NAMES.choose(&mut random).unwrap();
        let prefix = *PREFIXES.choose(&mut random).unwrap();
        let changed = model.entry((name, prefix)).or_default();
        if changed.is_writable.is_some() && random.random_bool(0.6) {
            host.etcdctl(&format!("role revoke-permission {name} {prefix} --prefix"));
            changed.is_writable = None;
        } else if random.random_bool(0.5) {
            host.etcdctl(&format!(
                "role grant-permission {name} read {prefix} --prefix"
            ));
            changed.is_writable = Some(false);
        }

        let (mut prune, mut listed) = ("cert prune".to_owned(), BTreeSet::new());
        for name in NAMES {
            let mut issue = String::new();
            for prefix in PREFIXES.into_iter().filter(|_| random.random_bool(0.35)) {
                issue += &format!(" --prefix {prefix}");
                prune += &format!(" --prefix {name}={prefix}");
                listed.insert((name, prefix));
                known_names.insert(name);
                let grant = model.entry((name, prefix)).or_default();
                (grant.is_writable, grant.is_recorded) = (Some(true), true);
            }
            if !issue.is_empty() {
                host.etcd(&format!("cert issue {name} --record{issue}"));
            }
        }
        assert_eq!(host.etcd("cert prune --keep")["changed"], false);
        let predicted = host.etcd(&format!("{prune} --dry-run"));
        if random.random_bool(0.3) && host.killed_after(&prune, |_| true).is_none() {
            reached.insert("interrupted");
        }
        let notes = host.etcd(&prune)["notes"].clone();
        let reports = |notes: &serde_json::Value| {
            let notes = notes
                .as_array()
                .unwrap()
                .iter()
                .filter_map(|it| it.as_str());
            Vec::from_iter(notes.filter(|it| it.contains(" keeps ")).map(str::to_owned))
        };
        assert_eq!(reports(&predicted["notes"]), reports(&notes));

        for (key @ (name, prefix), grant) in &mut model {
            if grant.is_recorded && !listed.contains(key) {
                reached.insert(match grant.is_writable {
                    Some(true) => "revoked",
                    Some(false) => "changed by hand",
                    None => "revoked by hand",
                });
                grant.is_recorded = false;
                grant.is_writable = grant.is_writable.filter(|is_writable| !is_writable);
            }
            let is_reported = reports(&notes)
                .iter()
                .any(|it| it.starts_with(name) && it.contains(&format!("{prefix:?}")));
            let is_foreign = grant.is_writable.is_some() && !grant.is_recorded;
            reached.extend(is_reported.then_some("reported"));
            assert_eq!(
                is_reported,
                is_foreign && known_names.contains(name),
                "round {round}: {key:?} in {notes}"
            );
        }
        for name in NAMES {
            let expected = |access: &[Option<bool>]| {
                let own = model.iter().filter(|(key, _)| key.0 == name);
                let own = own.filter(|(_, it)| access.contains(&it.is_writable));
                BTreeSet::from_iter(own.map(|(key, _)| key.1.to_owned()))
            };
            let readable = expected(&[Some(true), Some(false)]);
            assert_eq!(granted(&host, name, "KV Read:"), readable);
            assert_eq!(granted(&host, name, "KV Write:"), expected(&[Some(true)]));
            if readable.is_empty() && known_names.remove(name) {
                reached.insert("forgotten");
            }
        }
        let roles = host.etcdctl("role list");
        let records = roles.lines().filter_map(|it| it.rsplit_once(':'));
        assert_eq!(BTreeSet::from_iter(records.map(|it| it.1)), known_names);
    }
    assert_eq!(reached.len(), 6, "seed {seed} only reaches {reached:?}");
}

#[test]
fn roles_beside_its_own_are_reported_until_an_application_loses_them() {
    let host = Host::new("a");
    host.etcd(INIT);
    host.converges("cert issue kube --for kubernetes --record");
    let notes =
        |arguments: &str| host.etcd(&format!("cert prune {arguments}"))["notes"].to_string();
    assert_eq!(notes("--admin kube"), "[]");
    assert!(notes("--keep").contains("kube keeps its permissions"));
    assert!(notes("").contains("etcdctl user revoke-role kube root"));
    host.etcdctl("role add audit");
    host.etcdctl("role grant-permission audit read a z");
    host.etcdctl("user grant-role kube audit");
    assert!(notes("--admin kube").contains(r#"the keys from \"a\" to \"z\""#));
    host.etcdctl("user delete kube");
    assert_eq!(
        host.etcd("cert prune")["steps"][0],
        "forget the application kube"
    );
    assert_eq!(notes(""), "[]");
}

#[test]
fn credentials_are_not_issued_while_they_would_permit_more_than_is_asked() {
    let host = Host::new("a");
    host.etcd(INIT);
    let narrow = "cert issue web --prefix /web/ --read-only --renew";
    // Follows the advice literally.
    let is_rejected_until = |reason: &str, remedy: &str| {
        let users = host.etcdctl("user list");
        host.rejects(
            narrow,
            &format!("{reason}: remove that with etcdctl {remedy},"),
        );
        assert_eq!(host.etcdctl("user list"), users);
        host.etcdctl(remedy);
    };
    host.etcd("cert issue web --admin");
    host.rejects("cert issue web --prefix /web/ --record", "full access");
    is_rejected_until("full access", "user revoke-role web root");

    host.etcd("cert issue web --prefix /web/ --prefix /old/");
    host.etcdctl("role add audit");
    host.etcdctl("role grant-permission audit write /web/k");
    host.etcdctl("user grant-role web audit");
    is_rejected_until(
        r#"write access to the key "/web/k""#,
        "user revoke-role web audit",
    );
    host.etcd("cert issue web --renew");
    host.etcdctl("user delete web");
    is_rejected_until(
        r#"the prefix "/old/""#,
        "role revoke-permission web --prefix -- /old/",
    );

    host.etcdctl("auth disable");
    host.rejects(narrow, "authentication is disabled");
    host.etcd(INIT);
    host.etcd(narrow);
    let succeeds = |line| {
        host.as_application("web", line)
            .output()
            .unwrap()
            .status
            .success()
    };
    let lines = ["get /web/k", "put /web/k v", "get /old/k"];
    assert_eq!(lines.map(succeeds), [true, false, false]);
}
