//! Two members and a witness, with real processes and the test store.

use std::path::Path;
use std::process::Command;

use etcd_harness::{Member, free_port, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::failover::leads;
use crate::http;
use crate::store::Store;

const REMOVE: &str = r#""remove""#;
const PROBE: &str = r#""probe""#;

struct Pair {
    members: Vec<Member>,
    store: Store,
    _credentials: tempfile::NamedTempFile,
}

impl Pair {
    /// `None`: the test is skipped.
    fn start(flags: &[&str]) -> Option<Self> {
        let store = Store::external("witness").or_else(|| Store::start("s3", "witness"))?;
        Some(Self::beside(store, flags))
    }

    fn beside(store: Store, flags: &[&str]) -> Self {
        let credentials = tempfile::NamedTempFile::new().unwrap();
        let lines = store.variables.iter();
        let lines = lines.map(|(name, value)| format!("export {name}='{value}'"));
        let content = format!("\u{feff}{}", Vec::from_iter(lines).join("\r\n"));
        std::fs::write(&credentials, content).unwrap();
        let file = format!(
            "--witness-credentials-file={}",
            credentials.path().display()
        );
        // A leader engages the witness if the follower stalls for half of the election timeout.
        let flags = [&[&*file, "--election-timeout=3000"], flags].concat();
        let members = Member::cluster(2, &flags);
        Self {
            members,
            store,
            _credentials: credentials,
        }
    }

    fn with_witness() -> Option<Self> {
        let pair = Self::start(&[])?;
        assert_eq!(pair.add(0), "");
        pair.await_redundancy();
        Some(pair)
    }

    fn add(&self, at: usize) -> String {
        self.command(at, &json!({"add": self.store.location}).to_string())
    }

    fn names(&self, suffix: &str) -> Vec<String> {
        let names = self.store.names().into_iter();
        names.filter(|it| it.ends_with(suffix)).collect()
    }

    fn record(&self) -> Value {
        serde_json::from_str(&self.store.read(&self.names(".json")[0])).unwrap()
    }

    fn id(&self, at: usize) -> u64 {
        let status = self.members[at].ctl("endpoint status -w json").text();
        let status: Value = serde_json::from_str(&status).unwrap();
        status[0]["Status"]["header"]["member_id"].as_u64().unwrap()
    }

    /// As `etcd cluster witness` does.
    fn command(&self, at: usize, body: &str) -> String {
        let request = format!(
            "POST /members/witness HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        // The test of a store alone takes up to 8 s, and its last round may be slow.
        http::exchange_within(
            etcd_harness::TIMEOUT,
            &self.members[at].peer_endpoint,
            &request,
            |_| false,
        )
        .1
    }

    /// Returns the leader and the follower.
    fn await_redundancy(&self) -> (usize, usize) {
        self.members.iter().for_each(|it| put(it, "probe"));
        wait_for("redundancy", || {
            let leader = self.members.iter().position(leads)?;
            self.members
                .iter()
                .all(|it| states(it) == "available")
                .then_some((leader, 1 - leader))
        })
    }
}

/// A write can be lost during a failover, so one attempt must not use up the whole wait.
fn put(member: &Member, key: &str) {
    wait_for("write", || {
        member
            .ctl(&format!("--command-timeout=5s put {key} 1"))
            .is_success
            .then_some(())
    });
}

fn states(member: &Member) -> String {
    let metrics = http::get(&member.endpoint, "/metrics");
    let states = metrics.lines().filter_map(|it| {
        it.strip_prefix("etcd_witness_state{state=\"")?
            .strip_suffix("\"} 1")
    });
    states.collect::<Vec<_>>().join(" ")
}

fn await_log(member: &Member, text: &str) {
    wait_for(text, || member.log().find(text));
}

#[test]
fn either_member_continues_alone_unless_it_lacks_entries() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    assert_eq!(pair.members[0].ctl("member list").text().lines().count(), 2);
    let (first, second) = pair.await_redundancy();
    pair.members[first].kill();
    put(&pair.members[second], "alone");
    assert_eq!(states(&pair.members[second]), "available single_copy");
    let findings = pair.members[second]
        .ctl("--command-timeout=5s doctor")
        .text();
    assert!(
        findings.contains("[single-copy]") && !findings.contains("[quorum-lost]"),
        "{findings}"
    );
    assert!(pair.command(second, REMOVE).contains("it is unreachable"));

    pair.members[second].kill();
    pair.members[first].start_again();
    await_log(&pair.members[first], "has been running alone");
    assert!(!pair.members[first].log().contains("became leader"));
    pair.members[first].kill();
    pair.members[second].restart();
    put(&pair.members[second], "restarted");

    pair.members[first].restart();
    pair.await_redundancy();
    pair.members[second].kill();
    put(&pair.members[first], "last");
    assert_eq!(
        pair.members[first].ctl("get --prefix --keys-only ").text(),
        "alone\n\nlast\n\nprobe\n\nrestarted\n\n"
    );
}

#[test]
fn a_store_that_rejects_quoted_tags_can_be_the_witness() {
    let Some(mut pair) = Pair::start(&[]) else {
        return;
    };
    pair.store.set(json!({"rejects_quotes": true}));
    assert_eq!(pair.add(0), "");
    let (leader, follower) = pair.await_redundancy();
    pair.members[leader].kill();
    put(&pair.members[follower], "alone");
}

#[test]
fn a_witness_that_fails_a_later_test_stays_unavailable() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    pair.store.set(json!({"ignored_header": "if-match"}));
    assert!(pair.add(0).contains("are not atomic"));
    pair.store.set(json!({"ignored_header": ""}));
    let is_unfit = |member: &Member| {
        member.log().contains("are not atomic") && states(member).contains("unavailable")
    };
    let at = wait_for("a verdict", || pair.members.iter().position(is_unfit));
    let findings = pair.members[at].ctl("doctor").text();
    assert!(findings.contains("[witness-unavailable]"), "{findings}");
    pair.members[at].kill();
    pair.members[at].restart();
    wait_for("the recorded verdict", || {
        is_unfit(&pair.members[at]).then_some(())
    });
}

#[test]
fn a_witness_does_not_vote_until_its_store_passes_again() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    // The store keeps no proof of this failure.
    pair.store.set(json!({"ignored_header": "if-none-match"}));
    assert!(pair.add(0).contains("ignores the condition"));
    pair.store.set(json!({"ignored_header": ""}));
    for survivor in 0..2 {
        pair.members[survivor].kill();
        pair.members[survivor].restart();
        let before = pair.record();
        pair.members[1 - survivor].kill();
        let written = pair.members[survivor].ctl("--command-timeout=10s put alone 1");
        assert!(!written.is_success);
        assert_eq!(pair.record(), before);
        pair.members[1 - survivor].restart();
    }
    assert_eq!(pair.add(0), "");
    let (leader, follower) = pair.await_redundancy();
    pair.members[leader].kill();
    put(&pair.members[follower], "alone");
}

#[test]
fn a_test_that_fails_at_one_member_counts_for_both() {
    let Some(pair) = Pair::with_witness() else {
        return;
    };
    let proof = "its conditional writes are not atomic";
    pair.store.write(&pair.names(".test")[0], proof);
    assert!(pair.add(0).contains(proof));
    for member in &pair.members {
        wait_for("a verdict", || states(member).find("unavailable"));
    }
}

#[test]
fn a_store_that_ignores_a_condition_is_rejected_and_an_outage_only_warns() {
    let Some(pair) = Pair::start(&[]) else { return };
    for (header, expected) in [
        ("if-none-match", "ignores the condition"),
        ("if-match", "are not atomic"),
        // The store keeps the proof.
        ("", "are not atomic"),
    ] {
        pair.store.set(json!({"ignored_header": header}));
        let response = pair.add(0);
        assert!(response.contains(expected), "{response}");
        assert_eq!(states(&pair.members[0]), "");
    }
    pair.store
        .names()
        .iter()
        .for_each(|name| pair.store.delete(name));
    assert_eq!(pair.add(0), "");
    pair.await_redundancy();
    assert_eq!(pair.add(1), "");
    assert!(
        pair.command(1, r#"{"add":"s3://other"}"#)
            .contains("has a witness at s3://bucket/witness")
    );
    for rejected in [
        "member add m2 --peer-urls=http://127.0.0.1:1 --promote",
        "downgrade enable 3.6",
    ] {
        // At first, a member is rejected because the others have not been connected for long
        // enough.
        let output = wait_for(rejected, || {
            Some(pair.members[0].ctl(rejected).combined())
                .filter(|(_, it)| !it.contains("unhealthy cluster"))
        });
        assert!(
            !output.0 && output.1.contains("witness remove first"),
            "{output:?}"
        );
    }

    let (_, follower) = pair.await_redundancy();
    let port = free_port();
    let add = format!("member add learner --learner --peer-urls=http://127.0.0.1:{port}");
    let added = wait_for("learner", || {
        Some(pair.members[0].ctl(&add).combined()).filter(|it| it.0)
    })
    .1;
    let peers = [0, 1]
        .map(|at| format!("m{at}=http://{}", pair.members[at].peer_endpoint))
        .join(",");
    let _learner = Member::join(port, &format!("{peers},joined=http://127.0.0.1:{port}"));
    let promote = format!(
        "member promote {}",
        added.split_whitespace().nth(1).unwrap()
    );
    wait_for("rejection", || {
        pair.members[follower]
            .ctl(&promote)
            .combined()
            .1
            .find("witness remove first")
    });

    assert_eq!(pair.command(0, PROBE), "");
    pair.store.set(json!({"down": true}));
    assert!(pair.command(0, PROBE).contains("503"));
    await_log(&pair.members[0], "the witness is unavailable");
    put(&pair.members[0], "outage");
    assert_eq!(pair.command(1, REMOVE), "");
    wait_for("removal", || {
        states(&pair.members[0]).is_empty().then_some(())
    });
}

#[test]
fn an_outdated_copy_of_a_member_and_a_new_cluster_do_not_use_the_witness() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    let path = pair.members[0].data_dir().join("member/witness.json");
    let read = || std::fs::read(&path).ok();
    let copy = wait_for("fencing token", read);
    let saved = serde_json::from_slice::<serde_json::Value>(&copy).unwrap();
    let name = format!("witness/{}", saved["claim"].as_str().unwrap());
    let is_current = |pair: &Pair| {
        let exists = pair.store.names().contains(&name);
        exists.then(|| saved["next"] == pair.store.read(&name))
    };
    wait_for("fencing token", || is_current(&pair));
    pair.members[0].kill();
    pair.members[0].restart();
    wait_for("renewal", || is_current(&pair).filter(|it| !it));
    pair.await_redundancy();
    pair.members.iter_mut().for_each(Member::kill);

    std::fs::write(&path, copy).unwrap();
    pair.members[0].start_again();
    await_log(
        &pair.members[0],
        "another copy of this member has used the witness",
    );
    pair.members[0].kill();
    pair.members[0].add_flag("--force-new-cluster");
    pair.members[0].restart();
    put(&pair.members[0], "new");
    assert_eq!(states(&pair.members[0]), "");
}

#[test]
fn fenced_members_serve_until_the_witness_is_removed() {
    for fenced in [1, 2] {
        let Some(mut pair) = Pair::with_witness() else {
            return;
        };
        let tokens = [0, 1].map(|at| format!("{:x}.claim", pair.id(at)));
        let tokens = tokens.map(|it| wait_for("fencing token", || pair.names(&it).pop()));
        pair.members.iter_mut().for_each(Member::kill);
        for token in &tokens[..fenced] {
            pair.store.write(token, &format!("0-{:032x}", 1));
        }
        pair.members.iter_mut().for_each(Member::start_again);
        pair.members.iter().for_each(|it| put(it, "fenced"));
        if fenced == 1 {
            assert!(leads(&pair.members[1]));
            assert_ne!(pair.record()["holder"], 0);
        }
        wait_for("removal", || {
            pair.command(1, REMOVE).is_empty().then_some(())
        });
        pair.members.iter().for_each(|it| put(it, "removed"));
    }
}

#[test]
fn a_record_that_has_been_rolled_back_elects_nobody() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    let (leader, follower) = pair.await_redundancy();
    let earlier = pair.record();
    pair.members[follower].kill();
    put(&pair.members[leader], "alone");
    wait_for("renewal", || {
        let serial = format!("{}-", pair.record()["serial"]);
        let mut tokens = pair.names(".claim").into_iter();
        tokens.find(|it| pair.store.read(it).starts_with(&serial))
    });
    pair.members[leader].kill();
    pair.store
        .write(&pair.names(".json")[0], &earlier.to_string());
    pair.members[follower].start_again();
    await_log(&pair.members[follower], "has been rolled back");
}

#[test]
fn a_stopped_member_is_replaced() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    let port = free_port();
    let replace = format!("member replace m1 joined --peer-urls=http://127.0.0.1:{port}");
    assert!(
        pair.members[0]
            .ctl(&replace)
            .text()
            .contains("stop it first")
    );
    pair.members[1].kill();
    put(&pair.members[0], "alone");
    let (is_done, output) = pair.members[0].ctl(&replace).combined();
    assert!(is_done, "{output}");
    put(&pair.members[0], "replaced");
    let cluster = format!(
        "m0=http://{},joined=http://127.0.0.1:{port}",
        pair.members[0].peer_endpoint
    );
    let joined = Member::join(port, &cluster);
    put(&joined, "joined");
    await_log(&joined, "cannot read the credentials");
}

#[test]
fn the_setting_adds_a_witness_and_a_lost_object_is_not_recreated() {
    let Some(mut pair) = Pair::start(&["--witness=s3://bucket/witness/"]) else {
        return;
    };
    let (leader, follower) = pair.await_redundancy();
    assert!(
        pair.command(0, REMOVE)
            .contains("ETCD_WITNESS would add it again")
    );
    pair.store.delete(&pair.names(".json")[0]);
    let (is_removed, output) = pair.members[leader]
        .ctl(&format!("member remove {:x}", pair.id(follower)))
        .combined();
    assert!(!is_removed, "{output}");
    // At first, it is rejected because the members have not been connected for long enough.
    wait_for("rejection", || {
        let remove = format!("member remove {:x}", pair.id(leader));
        pair.members[leader]
            .ctl(&remove)
            .combined()
            .1
            .find("witness remove first")
    });
    let remove = format!("member remove {:x}", pair.id(follower));
    pair.members[follower].kill();
    await_log(&pair.members[leader], ".json is missing");
    // The entry would be committed when that member returns.
    let (_, output) = pair.members[leader].ctl(&remove).combined();
    assert!(output.contains("witness remove first"), "{output}");
    assert!(
        !pair.members[leader]
            .ctl("--command-timeout=1s put a 1")
            .is_success
    );
    assert!(pair.names(".json").is_empty());
}

#[test]
fn the_data_and_the_witness_of_d6e76ab_are_continued() {
    let Some(mut pair) = Pair::start(&[]) else {
        return;
    };
    let stored = crate::released::d6e76ab();
    for (member, name) in pair.members.iter_mut().zip(["m0", "m1"]) {
        member.kill();
        std::fs::remove_dir_all(member.data_dir()).unwrap();
        std::fs::rename(stored.path().join(name), member.data_dir()).unwrap();
    }
    for file in stored.path().join("witness").read_dir().unwrap().flatten() {
        let name = format!("witness/{}", file.file_name().display());
        let content = std::fs::read_to_string(file.path()).unwrap();
        pair.store.write(&name, &content);
    }
    pair.members[1].start_again();
    await_log(&pair.members[1], "has been running alone");
    pair.members[0].restart();
    let survivor = &pair.members[0];
    let hash = |json: &str| {
        serde_json::from_str::<serde_json::Value>(json).unwrap()[0]["HashKV"]["hash"]
            .as_u64()
            .unwrap()
    };
    let reported = std::fs::read_to_string(stored.path().join("hashkv.json")).unwrap();
    assert_eq!(
        hash(&survivor.ctl("endpoint hashkv -w json").text()),
        hash(&reported)
    );
    assert_eq!(
        survivor.ctl("user list").text() + &survivor.ctl("role list").text(),
        "u\nr\n"
    );
    assert!(
        survivor
            .ctl("lease list")
            .text()
            .starts_with("found 1 leases")
    );
    put(survivor, "new");
}

#[test]
fn a_failover_works_with_each_providers_minimal_policy_and_slow_writes() {
    Store::each("witness", |store| {
        let flags = ["--heartbeat-interval=50", "--election-timeout=500"];
        let mut pair = Pair::beside(store, &flags);
        assert_eq!(pair.add(0), "");
        for _ in 0..3 {
            let (leader, follower) = pair.await_redundancy();
            let (leader_id, follower_id) = (pair.id(leader), pair.id(follower));
            // Longer than any election timeout.
            pair.store.set(json!({"write_ms": 1100}));
            pair.members[leader].kill();
            // On a busy machine, the leader may have engaged the witness before it was killed.
            let has_written = wait_for("write", || {
                let has_written = pair.members[follower]
                    .ctl("--command-timeout=5s put alone 1")
                    .is_success;
                (has_written || pair.record()["holder"] == leader_id).then_some(has_written)
            });
            if has_written {
                return assert_eq!(pair.record()["holder"], follower_id);
            }
            pair.store.set(json!({"write_ms": 0}));
            pair.members[leader].restart();
        }
        panic!("the leader was the holder in every attempt");
    });
}

#[test]
fn an_addition_that_times_out_adds_nothing() {
    let Some(pair) = Pair::start(&[]) else { return };
    pair.store.set(json!({"write_ms": 300}));
    let add = json!({"add-within": [pair.store.location, {"secs": 0, "nanos": 500_000_000}]});
    assert!(pair.command(0, &add.to_string()).contains("take longer"));
    // Takes as long as the first would have.
    let test = json!({"test": [pair.store.location, null]});
    assert_eq!(pair.command(0, &test.to_string()), "");
    assert!(pair.names(".json").is_empty());
    assert_eq!(states(&pair.members[0]), "");
}

#[test]
fn a_store_that_refuses_overwrites_is_unavailable() {
    let Some(store) = Store::start("azure", "witness") else {
        return;
    };
    let mut pair = Pair::beside(store, &[]);
    assert_eq!(pair.add(0), "");
    let (leader, follower) = pair.await_redundancy();
    pair.store.set(json!({"immutable": true}));
    assert!(pair.command(follower, PROBE).contains("409"));
    pair.members[leader].kill();
    await_log(&pair.members[follower], "BlobImmutableDueToPolicy");
    assert_eq!(states(&pair.members[follower]), "unavailable");
    // The pair no longer needs a swap, so only a test shows that they work again.
    pair.members[leader].restart();
    pair.store.set(json!({"immutable": false}));
    pair.await_redundancy();
}

#[test]
fn a_member_that_runs_alone_steps_down_after_a_revocation() {
    // A revocation that is interrupted between its two writes leaves the record as it is.
    for revokes_record in [true, false] {
        let Some(mut pair) = Pair::with_witness() else {
            return;
        };
        let (leader, follower) = pair.await_redundancy();
        let id = pair.id(leader);
        pair.members[follower].kill();
        put(&pair.members[leader], "alone");
        if revokes_record {
            wait_for("revocation", || {
                let token = pair.command(leader, &json!({"read-claim": id}).to_string());
                let revoke = json!({"revoke-claim": [id, token]}).to_string();
                pair.command(leader, &revoke).is_empty().then_some(())
            });
            assert_eq!(pair.record()["term"], u64::MAX);
        } else {
            pair.store
                .write(&pair.names(&format!("{id:x}.claim"))[0], "revoked");
            assert!(pair.command(leader, PROBE).contains("revoked"));
            // A new serial number makes it renew its fencing token.
            let mut record = pair.record();
            record["serial"] = 1000.into();
            pair.store
                .write(&pair.names(".json")[0], &record.to_string());
        }
        await_log(&pair.members[leader], "steps down");
        await_log(&pair.members[leader], "has revoked the witness");
        assert!(
            !pair.members[leader]
                .ctl("--command-timeout=1s put a 1")
                .is_success
        );
    }
}

#[test]
fn after_a_clean_shutdown_the_member_that_stopped_first_starts_alone() {
    // An election after the first stop would commit an entry that the stopped member lacks.
    let Some(mut pair) = Pair::start(&["--election-timeout=5000"]) else {
        return;
    };
    assert_eq!(pair.add(0), "");
    let (leader, follower) = pair.await_redundancy();
    put(&pair.members[follower], "kept");
    pair.members[follower].terminate();
    await_log(&pair.members[leader], "has engaged the witness");
    pair.members[leader].terminate();
    pair.members[follower].add_flag("--election-timeout=500");
    pair.members[follower].restart();
    assert_eq!(pair.members[follower].ctl("get kept").text(), "kept\n1\n");
}

#[test]
fn a_member_keeps_its_data_if_the_other_leads_from_a_disk_image() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    let (leader, follower) = pair.await_redundancy();
    let (data, image) = (
        pair.members[follower].data_dir(),
        tempfile::tempdir().unwrap(),
    );
    let copy = |from: &Path, to: &Path| {
        let copied = Command::new("cp").arg("-aT").args([from, to]).status();
        assert!(copied.unwrap().success());
    };
    pair.members[follower].kill();
    copy(&data, image.path());
    pair.members[follower].restart();
    pair.await_redundancy();
    put(&pair.members[leader], "acknowledged");
    (0..5).for_each(|_| put(&pair.members[leader], "last"));
    pair.members.iter_mut().for_each(Member::kill);
    // An image that is too recent for the fencing token and the record to show it.
    std::fs::copy(
        data.join("member/witness.json"),
        image.path().join("member/witness.json"),
    )
    .unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    copy(image.path(), &data);
    let mut record = pair.record();
    (record["holder"], record["mark_term"], record["mark_index"]) = (0.into(), 0.into(), 0.into());
    pair.store
        .write(&pair.names(".json")[0], &record.to_string());
    pair.members[follower].restart();
    // Its log stays shorter than the other's.

    pair.members[leader].start_again();
    assert!(!pair.members[leader].wait().success());
    await_log(&pair.members[leader], "rolled back to an earlier image");
    pair.members[leader].add_flag("--force-new-cluster");
    pair.members[follower].kill();
    pair.members[leader].restart();
    let keys = pair.members[leader].ctl("get --prefix --keys-only ").text();
    assert_eq!(keys, "acknowledged\n\nlast\n\nprobe\n\n");
}

/// etcd panics on the entry that adds a witness.
#[test]
fn a_member_that_joins_after_the_removal_never_sees_the_location() {
    let Some(mut pair) = Pair::with_witness() else {
        return;
    };
    assert_eq!(pair.command(0, REMOVE), "");
    pair.members.iter_mut().for_each(Member::kill);
    pair.members[0].start_again();
    pair.members[1].restart();
    let port = free_port();
    let add = format!("member add joined --learner --peer-urls=http://127.0.0.1:{port}");
    wait_for("learner", || {
        pair.members[0].ctl(&add).is_success.then_some(())
    });
    let peers = [0, 1].map(|at| format!("m{at}=http://{}", pair.members[at].peer_endpoint));
    let cluster = format!("{},joined=http://127.0.0.1:{port}", peers.join(","));
    let joined = Member::join(port, &cluster);
    wait_for("data", || {
        joined.ctl("get probe --consistency=s").text().find("probe")
    });
    let has_location = |member: &Member| {
        let mut grep = Command::new("grep");
        grep.args(["-rqF", &pair.store.location]);
        grep.arg(member.data_dir()).status().unwrap().success()
    };
    assert!(has_location(&pair.members[0]) && !has_location(&joined));
}

#[test]
fn a_revocation_needs_no_record() {
    let Some(pair) = Pair::with_witness() else {
        return;
    };
    let id = pair.id(1);
    pair.store.delete(&pair.names(".json")[0]);
    wait_for("revocation", || {
        let token = pair.command(0, &json!({"read-claim": id}).to_string());
        let revoke = json!({"revoke-claim": [id, token]}).to_string();
        pair.command(0, &revoke).is_empty().then_some(())
    });
    let token = pair.names(&format!("{id:x}.claim"));
    assert_eq!(pair.store.read(&token[0]), "revoked");
}

#[test]
fn neither_a_corrupt_fencing_token_file_nor_a_removal_stops_a_member_that_runs_alone() {
    let Some(pair) = Pair::with_witness() else {
        return;
    };
    let (leader, follower) = pair.await_redundancy();
    let path = pair.members[leader].data_dir().join("member/witness.json");
    std::fs::write(path, "\0\0\0\0").unwrap();
    // The engagement makes it renew its fencing token. The other member stays connected for a
    // while.
    let frozen = Pid::from_raw(pair.members[follower].pid().cast_signed());
    kill(frozen, Signal::SIGSTOP).unwrap();
    await_log(&pair.members[leader], "witness.json is corrupt");
    put(&pair.members[leader], "alone");

    let record = pair.names(".json").remove(0);
    let witness = record.rsplit(['-', '.']).nth(1).unwrap();
    let (is_removed, output) = pair.members[leader]
        .ctl(&format!("member remove {witness}"))
        .combined();
    assert!(!is_removed, "{output}");
    put(&pair.members[leader], "still");
}
