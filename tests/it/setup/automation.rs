//! The commands as provisioning repeats them.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use super::host::{Host, text};
use super::{INIT, token};

fn state(host: &Host) -> String {
    host.etcd("cluster status --local")["state"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
fn repeated_commands_neither_found_a_second_cluster_nor_cost_the_quorum() {
    let [a, b, c] = [Host::installed("a"), Host::new("b"), Host::new("c")];
    let fresh_settings = a.settings();
    assert_eq!([state(&a), state(&b)], ["fresh", "fresh"]);
    a.killed_after(INIT, |_| true);
    assert_eq!(state(&a), "initializing");
    let token = token(&a.etcd(INIT)).to_owned();
    assert!(!text(&a.run("cluster init --dry-run")).contains(&token));
    b.killed_after(&format!("cluster join {token}"), |step| {
        step.contains("as a learner")
    });
    assert_eq!(state(&b), "joining");
    for host in [&b, &c] {
        host.etcd(&format!("cluster join {token}"));
    }
    let status = c.etcd("cluster status --local");
    assert_eq!(
        status["cluster_id"],
        a.etcd("cluster status --local")["cluster_id"]
    );
    assert_eq!(
        (&status["state"], &status["healthy"]),
        (&"member".into(), &true.into())
    );

    let issued = [&a, &b, &c].map(|host| {
        host.command(
            env!("CARGO_BIN_EXE_etcd"),
            "cert issue web --for json --prefix /",
        )
        .spawn()
        .unwrap()
    });
    let succeeded = issued.map(|mut command| command.wait().unwrap().success());
    assert!(succeeded.contains(&true));
    for (host, _) in [&a, &b, &c].iter().zip(succeeded).filter(|it| it.1) {
        assert_eq!(super::put_as(host, "web", "/k"), "OK\n");
    }

    a.power_off();
    etcd_harness::until("a new leader", || {
        b.etcd("cluster status --local")["healthy"] == true
    });
    b.rejects(
        "cluster init --history-retention 9h --timeout 2s",
        "--restart-now",
    );
    let forced = b.etcd("cluster init --history-retention 9h --restart-now");
    assert!(forced["notes"].to_string().contains("when they return: a"));

    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    assert_eq!(state(&a), "data-lost");
    for directory in ["etc/etcd/pki/cluster", "var/lib/etcd-cluster"] {
        fs::remove_dir_all(a.path(directory)).unwrap();
    }
    assert_eq!(state(&a), "misconfigured");
    fs::write(a.path("etc/etcd/config/etcd.conf"), fresh_settings).unwrap();
    a.rejects(INIT, "--replace a");
    a.etcd(&format!("{INIT} --new-cluster --dry-run"));
    a.etcd("cluster leave --force");
    a.etcd(&format!("{INIT} --dry-run"));
}

#[test]
fn health_checks_of_the_peer_port_do_not_stop_init() {
    let host = Host::new("a");
    let mut init = host
        .command(env!("CARGO_BIN_EXE_etcd"), &format!("{INIT} --dry-run"))
        .spawn()
        .unwrap();
    let mut checks = 0;
    while init.try_wait().unwrap().is_none() {
        if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", host.peer_port)) {
            checks += usize::from(stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").is_ok());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(init.wait().unwrap().success() && checks > 0);
}

#[test]
fn the_first_host_is_repaired_after_losing_its_data() {
    let [a, b, c] = ["a", "b", "c"].map(Host::new);
    let token = token(&a.etcd(INIT)).to_owned();
    for host in [&b, &c] {
        host.etcd(&format!("cluster join {token}"));
    }
    assert_eq!(a.etcdctl("put key kept"), "OK\n");
    a.power_off();
    fs::remove_dir_all(a.path("var/lib/etcd/member")).unwrap();
    a.systemctl("start etcd-pki.service");
    a.etcd("cluster repair --replace");
    etcd_harness::until("the promotion", || a.etcdctl("get key").contains("kept"));
    assert!(!a.etcdctl("doctor").contains("disk damage"));
}

#[test]
fn the_printed_join_command_has_no_token_among_its_arguments() {
    let [a, b] = ["a", "b"].map(Host::new);
    let printed = String::from_utf8(a.run(super::INIT).stdout).unwrap();
    let line = printed.lines().find(|it| it.contains("etcd1-")).unwrap();
    let script = format!(
        "etcd() {{ echo \"arguments: $*\"; {} \"$@\"; }}\n{line} --address 127.0.0.1",
        env!("CARGO_BIN_EXE_etcd")
    );
    let output = b.command("bash", "-c").arg(script).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        said.starts_with("arguments: ") && !said.contains("etcd1-"),
        "{said}"
    );
}
