//! `etcd cluster witness` on simulated hosts.

use etcd_harness::wait_for;
use serde_json::{Value, json};

use super::host::{Host, text};
use super::{INIT, token};
use crate::store::Store;

fn add(host: &Host, store: &Store) -> (bool, String) {
    let arguments = format!("cluster witness add {}", store.location);
    let mut command = host.command(env!("CARGO_BIN_EXE_etcd"), &arguments);
    let output = command.envs(store.variables.clone()).output().unwrap();
    (output.status.success(), text(&output))
}

#[test]
fn the_survivor_takes_new_credentials_without_a_quorum_and_heeds_a_revocation() {
    let [Some(old), Some(new)] = [(); 2].map(|()| Store::start("s3", "witness")) else {
        return;
    };
    let (a, b) = (Host::new("a"), Host::new("b"));
    b.etcd(&format!("cluster join {}", token(&a.etcd(INIT))));
    // Together, the tests of the store outlast the timeout for a peer's response.
    old.set(json!({"write_ms": 300}));
    let (is_added, output) = add(&a, &old);
    assert!(is_added && output.contains("experimental"), "{output}");
    old.set(json!({"write_ms": 1200, "read_ms": 1200}));
    a.etcd("cluster ok-to-stop");
    old.set(json!({"write_ms": 0, "read_ms": 0}));
    wait_for("fencing tokens", || {
        let tokens = old.names().into_iter().filter(|it| it.ends_with(".claim"));
        (tokens.count() == 2).then_some(())
    });

    old.set(json!({"down": true}));
    a.power_off();
    // To this host, that looks the same as a member that runs alone beyond a broken link.
    let output = b.run("cluster recover");
    assert!(
        !output.status.success() && text(&output).contains("To recover without the witness"),
        "{}",
        text(&output)
    );
    // With their version, which decides between the hosts.
    let credentials = || {
        let state = std::fs::read(b.path("etc/etcd/pki/cluster/private/state.json")).unwrap();
        serde_json::from_slice::<Value>(&state).unwrap()["witness_credentials"].to_string()
    };
    let before = credentials();
    new.set(json!({"down": true}));
    let (is_done, output) = add(&b, &new);
    assert!(!is_done && credentials() == before, "{output}");
    for name in old.names() {
        new.write(&name, &old.read(&name));
    }
    new.set(json!({"down": false}));
    let (is_done, output) = add(&b, &new);
    assert!(is_done && output.contains("only this one"), "{output}");
    assert_eq!(b.etcdctl("--command-timeout=60s put alone 1"), "OK\n");

    // What a recovery on the other host leaves.
    for name in new.names().iter().filter(|it| it.ends_with(".claim")) {
        new.write(name, "revoked");
    }
    b.systemctl("stop etcd.service");
    b.systemctl("start --no-block etcd.service");
    b.rejects("cluster recover", "has run on the other host");
    b.systemctl("stop etcd.service");
    b.rejects("cluster recover", "with --remove-voters");
    b.etcd("cluster recover --remove-voters a");
    assert_eq!(b.etcdctl("get alone --print-value-only"), "1\n");
}
