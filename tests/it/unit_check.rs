//! `etcd config check --unit`: the unit's credentials, and a member or socket unit that is running.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use etcd_harness::{Member, free_port};
use etcd_platform::tls::self_signed;

use crate::skip::skip;

const IN_USE: &str = "address already in use";

/// Checks a unit whose properties are given as shell assignments. Expects the error, or success if
/// that is empty.
fn check(properties: &str, client: &str, flags: &str, error: &str) -> String {
    check_with("", properties, client, flags, error)
}

/// The same, with more lines in the unit.
fn check_with(lines: &str, properties: &str, client: &str, flags: &str, error: &str) -> String {
    let directory = tempfile::tempdir().expect("directory");
    let directory = directory.path();
    let peer = format!("http://127.0.0.1:{}", free_port());
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid());
    let unit = format!(
        "[Service]\nUser={}\nExecStart=/usr/bin/etcd --data-dir=typo --listen-client-urls=http://{client} \
         --advertise-client-urls={peer} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
         --initial-cluster=default={peer} {flags}\n{lines}\n",
        user.expect("users").expect("user").name,
    );
    fs::write(directory.join("m@.service"), unit).expect("unit");
    // `systemctl show …` runs the script `show`.
    std::os::unix::fs::symlink("/bin/sh", directory.join("systemctl")).expect("link");
    let script = format!("{properties}\ncase $4 in */m@blue.*) eval echo \\$$3;; esac");
    fs::write(directory.join("show"), script).expect("script");
    // `systemd-analyze verify …` runs `true` or `false`.
    let analyze = format!("/bin/{}", properties.contains("Verifies=yes"));
    std::os::unix::fs::symlink(analyze, directory.join("systemd-analyze")).expect("link");
    let output = Command::new(env!("CARGO_BIN_EXE_etcd"))
        .args(["config", "check"])
        .arg(format!("--unit={}/m@blue.service", directory.display()))
        .env_clear()
        .envs(etcd_harness::SYSTEM_CAS)
        .env("PATH", directory)
        .current_dir(directory)
        .output()
        .expect("etcd config check");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() == error.is_empty() && text.contains(error),
        "{lines} {properties}, {client} {flags}: {output:?}"
    );
    text
}

/// This process stands in for the holder of a port.
fn listen(ip: &str) -> (TcpListener, impl Fn(&str) -> String) {
    let port = free_port();
    let socket = TcpListener::bind((ip, port)).expect("port");
    (socket, move |ip: &str| format!("{ip}:{port}"))
}

#[test]
fn each_port_of_the_main_process_is_free_for_one_listener() {
    let main = format!("MainPID={}", std::process::id());
    for ip in ["127.0.0.1", "0.0.0.0"] {
        let (_socket, at) = listen(ip);
        let (local, all) = (at("127.0.0.1"), at("0.0.0.0"));
        check(&main, &local, "", "");
        check(&main, &all, "", "");
        check("MainPID=0", &local, "", IN_USE);
        let both = format!("{local},http://{all}");
        check(&main, &both, "", IN_USE);
        check(&main, &both, "--socket-reuse-port", "");
        let metrics = format!("--listen-metrics-urls=http://{local}");
        check(&main, &local, &metrics, IN_USE);
        check(&main, &at("192.0.2.9"), "", "bind: ");
    }
}

#[test]
fn a_socket_unit_serves_only_its_own_client_address() {
    let ((_socket, at), (_other, other)) = (listen("127.0.0.1"), listen("127.0.0.1"));
    let local = at("127.0.0.1");
    let socket = format!("ActiveState=active FileDescriptorName=client Listen='{local} (Stream)'");
    check(&socket, &other("127.0.0.1"), "", IN_USE);
    for pid in [0, std::process::id()] {
        let properties = format!("{socket} MainPID={pid}");
        check(&properties, &at("localhost"), "", "");
        check(&properties, &at("0.0.0.0"), "", IN_USE);
        let metrics = format!("--listen-metrics-urls=http://{local}");
        check(&properties, &at("127.0.0.2"), &metrics, IN_USE);
    }
}

#[test]
fn a_running_member_is_recognized_by_its_data_or_its_process() {
    let member = Member::start(&[]);
    let data = member.data_dir().canonicalize().expect("data directory");
    let flag = format!("--data-dir={}", data.display());
    let main = format!("MainPID={}", member.pid());
    check("", &member.endpoint, &flag, "");
    let correct = check(&main, &member.endpoint, &flag, "");
    assert!(!correct.contains("has its data in"), "{correct}");
    let mistyped = check(&main, &member.endpoint, "", "");
    let warning = format!("{}, but the configured data directory typo", data.display());
    assert!(mistyped.contains(&warning), "{mistyped}");
    // Another instance runs as the same user.
    let (_socket, at) = listen("127.0.0.1");
    check(&main, &at("127.0.0.1"), &flag, IN_USE);
}

#[test]
fn a_restart_must_not_replace_keys_with_an_empty_store() {
    const EMPTY: &str = "would not have its keys";
    let (member, mut other) = (Member::start(&[]), Member::start(&[]));
    let run = |member: &Member, words: &[&str]| {
        let output = member.etcdctl().args(words).output().expect("etcdctl");
        assert!(output.status.success(), "{output:?}");
    };
    let main = format!("MainPID={}", member.pid());
    let check =
        |lines: &str, flags: &str, error| check_with(lines, &main, &member.endpoint, flags, error);
    let [own, others] =
        [&member, &other].map(|it| format!("--data-dir={}", it.data_dir().display()));
    run(&member, &["lease", "grant", "60"]);
    check("", "", "");
    run(&member, &["put", "k", "v"]);
    check("", "", EMPTY);
    check("User=etcd-dynamic\nDynamicUser=yes", "", EMPTY);
    check("", &own, "");
    check("", &format!("{own} --wal-dir=typo"), "is missing or empty");
    check(
        &format!("WorkingDirectory={}", member.data_dir().display()),
        "--data-dir=.",
        "",
    );
    check("", "--data-dir=%m", "");
    let rejoining = check("", "--initial-cluster-state=existing", "cannot fetch");
    assert!(rejoining.contains("warning: the running"), "{rejoining}");

    run(&other, &["lease", "grant", "60"]);
    check("", &others, EMPTY);
    check(
        "",
        &format!("{others} --initial-cluster-state=existing"),
        EMPTY,
    );
    run(&other, &["put", "k", "v"]);
    other.terminate();
    check("", &others, "");

    let data = member.data_dir();
    fs::rename(data.join("member"), data.join("moved")).expect("rename");
    check("", &own, EMPTY);
}

#[test]
fn a_unit_that_systemd_cannot_load_is_an_error() {
    let client = format!("127.0.0.1:{}", free_port());
    let edited = "LoadState=loaded NeedDaemonReload=yes";
    let second = &format!(
        "ExecStart=/usr/bin/etcd --listen-peer-urls=http://127.0.0.1:0 --listen-client-urls=http://{client} --advertise-client-urls=http://{client}"
    );
    for (lines, properties, error) in [
        ("", "LoadState=bad-setting", "systemd cannot load"),
        ("", "LoadState=error", "systemd cannot load"),
        ("", "LoadState=masked", "systemd cannot load"),
        ("", "LoadState=bad-setting Verifies=yes", ""),
        (
            "",
            "LoadState=bad-setting NeedDaemonReload=yes",
            "systemd cannot load",
        ),
        ("", edited, ""),
        ("ExecStart=", edited, "no ExecStart="),
        (second, edited, "more than one ExecStart="),
        (&format!("ExecStart=\n{second}"), edited, ""),
        (second, "LoadState=not-found", ""),
        (second, "", ""),
    ] {
        let text = check_with(lines, properties, &client, "", error);
        assert!(text.contains("daemon-reload"), "{text}");
    }
}

#[test]
fn a_directory_that_the_unit_deletes_is_an_error() {
    let client = format!("127.0.0.1:{}", free_port());
    let directory = tempfile::tempdir_in("/tmp").expect("directory");
    let flag = format!("--data-dir={}", directory.path().display());
    check_with("PrivateTmp=yes", "", &client, &flag, "add PrivateTmp=no");
    check_with("PrivateTmp=no", "", &client, &flag, "");
}

#[test]
fn the_check_has_the_credentials_of_the_unit() {
    let client = format!("127.0.0.1:{}", free_port());
    let text = check_with("User=etcd-dynamic\nDynamicUser=yes", "", &client, "", "");
    assert!(text.contains("not checked"), "{text}");
    if !nix::unistd::geteuid().is_root() {
        return skip("config check as another user", "run the tests as root");
    }
    let data = tempfile::tempdir_in("/tmp").expect("directory");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o770)).expect("mode");
    let flag = format!("--data-dir={}/data", data.path().display());
    let run = |lines: &str, client: &str, error: &str| {
        let lines = format!("User=65534\nGroup=65534\nSupplementaryGroups=0\n{lines}");
        check_with(&lines, "", client, &flag, error);
    };
    run("", &client, "");
    run("SupplementaryGroups=", &client, "denied");

    let socket = (443..1024).find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
    let socket = socket.expect("privileged port");
    let client = socket.local_addr().expect("address").to_string();
    let ambient = "AmbientCapabilities=CAP_NET_BIND_SERVICE";
    run(ambient, &client, IN_USE);
    drop(socket);
    run(ambient, &client, "");
    // Containers often have no privileged ports.
    let start = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    if start.is_ok_and(|start| start.trim() == "1024") {
        for line in [
            "AmbientCapabilities=",
            "CapabilityBoundingSet=",
            "PrivateUsers=yes",
        ] {
            run(&format!("{ambient}\n{line}"), &client, "denied");
        }
    }
}

#[test]
fn keys_that_are_passed_as_credentials_are_checked_at_their_source() {
    let directory = tempfile::tempdir().expect("directory");
    let made = self_signed(directory.path(), &["localhost".to_owned()], 1, false).expect("keys");
    let client = format!("127.0.0.1:{}", free_port());
    let copies = "%d";
    let flags = format!(
        "--peer-cert-file={copies}/a.crt --peer-key-file={copies}/a.key --peer-trusted-ca-file={copies}/a.crt"
    );
    let run = |key: &std::path::Path, error: &str| {
        let (cert, key) = (made.cert_file.display(), key.display());
        let lines = format!("LoadCredential=a.crt:{cert}\nLoadCredential=a.key:{key}");
        check_with(&lines, "", &client, &flags, error)
    };
    assert!(!run(&made.key_file, "").contains("not checked"));
    run(&made.cert_file, &made.cert_file.to_string_lossy());
    run("/missing".as_ref(), "/missing, the source of");
}

#[test]
fn a_stored_peer_url_that_nothing_serves_is_reported() {
    let mut member = Member::start(&[]);
    let unserved = format!("http://127.0.0.1:{}", free_port());
    let listed = member.ctl("member list").text();
    let id = listed.split(',').next().expect("ID");
    member.ctl_ok(&["member", "update", id, &format!("--peer-urls={unserved}")]);
    member.ctl_ok(&[
        "member",
        "add",
        "b",
        "--learner",
        "--peer-urls=http://127.0.0.1:1",
    ]);
    member.kill();
    let data = format!("--data-dir={}", member.data_dir().display());
    let text = check("", &format!("127.0.0.1:{}", free_port()), &data, "");
    assert!(
        text.contains(&format!("nothing serves {unserved}")),
        "{text}"
    );
}

/// The lab's `hardening_check` has a real systemd.
#[test]
fn the_hardened_check_runs_with_the_merged_restrictions_or_fails() {
    let directory = tempfile::tempdir().expect("directory");
    let (unit, program) = (
        directory.path().join("m.service"),
        directory.path().join("systemd-run"),
    );
    fs::write(
        &unit,
        "[Service]\nExecStart=/usr/bin/etcd\nProtectHome=no\nStateDirectory=m\nLoadCredential=k:/k\n",
    )
    .expect("unit");
    let check = |stand_in: &str| {
        std::os::unix::fs::symlink(stand_in, &program).expect("link");
        let output = Command::new(env!("CARGO_BIN_EXE_etcd"))
            .args(["config", "check", "--hardened"])
            .arg(format!("--unit={}", unit.display()))
            .env_clear()
            .envs(etcd_harness::SYSTEM_CAS)
            .env("PATH", directory.path())
            .output();
        fs::remove_file(&program).expect("link");
        output.expect("etcd config check")
    };
    let arguments = String::from_utf8(check("/bin/echo").stdout).expect("text");
    let at = |property: &str| arguments.find(property).expect(&arguments);
    assert!(at("=ProtectHome=no") < at("=ProtectHome=yes"));
    assert!(at("=ProtectSystem=strict") < at("=ReadWritePaths=\"-/var/lib/m\""));
    assert!(at("=SetCredential=") < at("=BindReadOnlyPaths=\"-/run/credentials/"));
    for silent in ["/bin/true", "/bin/false", "/missing"] {
        assert_eq!(check(silent).status.code(), Some(1), "{silent}");
    }
}

#[test]
fn a_missing_path_of_the_sandbox_is_reported_unless_it_is_optional() {
    for (line, is_reported) in [
        ("/absent/etcd", true),
        ("-/absent", false),
        ("/usr", false),
        ("/run/absent\nRuntimeDirectory=absent", false),
    ] {
        let client = format!("127.0.0.1:{}", free_port());
        let text = check_with(&format!("ReadWritePaths={line}"), "", &client, "", "");
        assert_eq!(text.contains("does not exist"), is_reported, "{text}");
    }
}
