//! Keys of the v2 API in a rolling replacement, with upstream etcd: `make upstream-archive`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use etcd_harness::{Member, Running, free_port, until};

/// The first of `UPSTREAM_ETCDS` is etcd 3.5.
#[test]
fn a_rolling_replacement_waits_until_no_v2_keys_are_left() {
    let programs = std::env::var("UPSTREAM_ETCDS").unwrap_or_default();
    let etcd = programs.split_whitespace().next().expect("UPSTREAM_ETCDS");
    let mut old = Member::start_binary(Path::new(etcd), &["--name=default", "--enable-v2"]);
    let request = |old: &Member, line: &str| {
        let mut socket = TcpStream::connect(&old.endpoint).unwrap();
        write!(socket, "{line} HTTP/1.0\r\nContent-Length: 0\r\n\r\n").unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.0 20"), "{response}");
    };
    let restart = |old: &mut Member, flag| {
        old.terminate();
        old.add_flag(flag);
        old.restart();
    };
    request(&old, "PUT /v2/keys/service/leader?value=db1");
    let url = format!("http://127.0.0.1:{}", free_port());
    let replace = format!("member replace default joined --peer-urls={url}");
    let refused = old.ctl(&replace).into_result().unwrap_err();
    assert!(refused.contains(r#""/service""#), "{refused}");
    assert_eq!(old.ctl_ok(&["member", "list"]).lines().count(), 1);

    // Now only the new member can find them.
    restart(&mut old, "--enable-v2=false");
    let replace_at =
        |old: &Member| Running(old.etcdctl().args(replace.split(' ')).spawn().unwrap());
    let replacing = replace_at(&old);
    let members = |old: &Member| old.ctl_ok(&["member", "list"]);
    until("the learner", || members(&old).contains(&url));
    let cluster = format!("default=http://{},joined={url}", old.peer_endpoint);
    let mut new = Member::join(url.rsplit(':').next().unwrap().parse().unwrap(), &cluster);
    let is_refused =
        |new: &Member| assert!(new.wait_for_line("would drop v2 keys").contains("/service"));
    is_refused(&new);
    new.terminate();
    new.start_again();
    is_refused(&new);
    let listed = members(&old);
    let is_waiting = |line: &str| line.contains("unstarted") && line.ends_with("true");
    assert!(listed.lines().any(is_waiting), "{listed}");

    drop(replacing);
    restart(&mut old, "--enable-v2=true");
    request(&old, "DELETE /v2/keys/service?recursive=true");
    new.wait_ready();
    assert!(!new.data_dir().join("member/v2-keys").exists());
}
