//! Hosts that are cloned, readdressed or overwritten, and the commands that say whether a member
//! can be spared.

use std::fs;
use std::path::Path;

use etcd_harness::wait_for;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::host::{Host, text};
use super::{INIT, assert_no_warnings, token, voters};
use crate::restore::run;

const SETTINGS: &str = "etc/etcd/config/etcd.conf";

/// Also returns the settings of the last one before it joined.
fn cluster() -> ([Host; 3], String) {
    let hosts = ["a", "b", "c"].map(Host::installed);
    let plain = hosts[2].settings();
    let join = format!("cluster join {}", token(&hosts[0].etcd(INIT)));
    assert!(
        hosts[1].etcd(&join)["notes"]
            .to_string()
            .contains("tolerate no failure")
    );
    hosts[2].etcd(&join);
    (hosts, plain)
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    run("cp", &["-aT", from.to_str().unwrap(), to.to_str().unwrap()]);
}

fn boot(host: &Host) {
    host.systemctl("start --no-block etcd-pki.service");
    host.systemctl("start --no-block etcd.service");
}

fn column(host: &Host, name: &str) -> String {
    let status = host.etcd("cluster status");
    let cells = status["hosts"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it[name].as_str().unwrap());
    cells.collect::<Vec<_>>().join("/")
}

#[test]
fn ok_to_stop_tells_a_lost_quorum_from_an_unreachable_cluster() {
    let ([a, b, c], _) = cluster();
    b.power_off();
    c.power_off();
    let output = a.run("cluster ok-to-stop");
    assert!(
        output.status.success() && text(&output).contains("no quorum to lose"),
        "{output:?}"
    );
    let pid = fs::read_to_string(a.path("run/etcd.service.pid")).unwrap();
    kill(Pid::from_raw(pid.trim().parse().unwrap()), Signal::SIGSTOP).unwrap();
    let output = a.run("cluster ok-to-stop -w json");
    assert!(
        !output.status.success() && text(&output).contains(r#""needed": true"#),
        "{output:?}"
    );
}

#[test]
fn overwritten_settings_a_new_address_and_a_clone_take_one_command_each() {
    let ([a, b, c], plain) = cluster();
    let is_well = || {
        wait_for("health", || {
            (a.etcd("cluster status")["tolerated_failures"] == 1).then_some(())
        });
        assert_eq!(
            (voters(&c), c.etcd("cluster repair")["changed"].take()),
            ("a b c".to_owned(), false.into())
        );
        assert_no_warnings(&c);
    };
    is_well();

    c.power_off();
    fs::write(c.path(SETTINGS), plain).unwrap();
    wait_for("loss", || {
        (column(&a, "links_out") == "NOT c/NOT c/-").then_some(())
    });
    assert_eq!(a.etcd("cluster status")["tolerated_failures"], 0);
    assert!(
        a.etcdctl("member ok-to-stop")
            .contains("not safe to stop a: a quorum would need c")
    );
    assert_eq!(a.etcdctl("member ok-to-stop c"), "It is safe to stop c\n");
    b.rejects("cluster ok-to-stop --timeout 1s", "not healthy: c");
    let checked = c.run(&format!(
        "config check --env-file {}",
        c.path(SETTINGS).display()
    ));
    assert!(
        !checked.status.success() && text(&checked).contains("fix: run `etcd cluster repair`"),
        "{checked:?}"
    );
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| a.etcdctl("member ok-to-stop --wait"));
        c.converges("cluster repair");
        assert!(waiting.join().unwrap().contains("It is safe to stop a"));
    });
    is_well();
    assert!(
        a.etcdctl("member ok-to-stop a b --wait")
            .contains("too few")
    );

    c.converges("cluster repair --address 127.0.0.3");
    assert!(
        a.etcdctl("member list")
            .contains(&format!("https://127.0.0.3:{}", c.peer_port))
    );
    is_well();
    wait_for("links", || {
        (column(&a, "links_out") == "ok/ok/ok").then_some(())
    });
    assert_eq!(column(&a, "registry"), "current/current/current");

    let clone = Host::new("clone");
    c.power_off();
    for directory in ["etc", "var/lib"] {
        copy(&c.path(directory), &clone.path(directory));
    }
    let root = |host: &Host| host.path("").display().to_string();
    fs::write(
        clone.path(SETTINGS),
        c.settings().replace(&root(&c), &root(&clone)),
    )
    .unwrap();
    boot(&c);
    c.wait_ready();
    for command in ["cluster leave", "cluster invite", "cert rotate-ca"] {
        clone.rejects(command, "running elsewhere");
    }
    assert_eq!(clone.etcd("cluster repair")["repair"], "clone");
    assert!(!clone.path("etc/etcd/pki/cluster").exists());
    assert_eq!(clone.etcd("cluster repair")["changed"], false);
    is_well();
}

#[test]
fn a_host_with_an_old_etc_gets_its_key_and_the_revocations_back() {
    let ([a, _b, c], _) = cluster();
    a.etcd("cert issue web --prefix /web/");
    copy(&c.path("etc"), &c.path("old"));
    c.etcd("cluster leave");
    c.etcd(&format!(
        "cluster join {}",
        token(&a.etcd("cluster invite"))
    ));
    a.etcd("cert revoke web");
    let files = a.path("etc/etcd/clients/web").display().to_string();
    let credentials =
        format!("--cacert={files}/ca.crt --cert={files}/client.crt --key={files}/client.key");
    let put_at_c = || {
        a.etcdctl(&format!(
            "{credentials} --endpoints=https://127.0.0.1:{} --command-timeout=2s put /web/a 1",
            c.client_port
        ))
    };
    let restore_etc = || {
        c.power_off();
        copy(&c.path("old"), &c.path("etc"));
        boot(&c);
        c.wait_ready();
        assert!(a.etcdctl("doctor").contains("registry-stale"));
        assert!(column(&a, "registry").ends_with("BEHIND"));
        wait_for("the stale voter", || put_at_c().find("OK"));
    };
    let is_repaired = |result: Value| {
        assert_eq!(result["changed"], true);
        assert_eq!(column(&a, "registry"), "current/current/current");
        wait_for("revocation", || put_at_c().find("revoked"));
    };
    restore_etc();
    is_repaired(c.etcd("cluster repair"));

    restore_etc();
    fs::remove_file(c.path("var/lib/etcd-cluster/identity.json")).unwrap();
    c.rejects("cluster repair", "--token");
    let mut repair = c.command(
        env!("CARGO_BIN_EXE_etcd"),
        "cluster repair --token - -w json",
    );
    repair.stdin(etcd_harness::input(
        token(&a.etcd("cluster invite")).as_bytes(),
    ));
    let output = repair.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    is_repaired(serde_json::from_slice(&output.stdout).unwrap());
}
