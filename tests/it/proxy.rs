//! `etcd gateway` and `etcd grpc-proxy` between real members and clients.

mod clients;
mod connection;
mod differential;
mod history;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use etcd_base::pb::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse,
};
use etcd_harness::{Member, Proxy, free_port, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::connection::Connection;
use super::http::{exchange, get};

fn json_proxy(endpoints: &str, flags: &[&str]) -> Proxy {
    let flags = [&["--enable-grpc-gateway"], flags].concat();
    Proxy::start("grpc-proxy", endpoints, &flags)
}

/// A call of the JSON API: status line and response.
fn call(address: &str, path: &str, headers: &str, body: &str) -> (String, String) {
    let request = format!(
        "POST /v3/{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (head, body) = exchange(address, &request);
    (head[0].clone(), body)
}

/// The lines of a watch.
fn watch(address: &str, create: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(address).expect("connect");
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).expect("timeout");
    let body = format!("{{\"create_request\":{create}}}");
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).expect("send");
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.filter(|line| line.starts_with('{'))
}

/// A number from the metrics of a member.
fn metric(address: &str, name: &str) -> String {
    let metrics = get(address, "/metrics");
    let line = metrics.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default()
        .to_owned()
}

/// Cilium disconnects from a server whose response lacks the cluster's ID.
#[test]
fn the_list_of_proxies_is_complete_and_has_the_clusters_header_even_while_it_is_down() {
    let mut member = Member::start(&[]);
    let proxies = ["a:1", "b:1"].map(|url| {
        let url = format!("--advertise-client-url={url}");
        let flags = ["--resolver-prefix=r", "--resolver-ttl=600", url.as_str()];
        json_proxy(&member.endpoint, &flags)
    });
    let list = |address: &str| {
        let (_, body) = call(address, "cluster/member/list", "", "{}");
        let list: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        let cluster_id = list["header"]["cluster_id"].as_str().map(str::to_owned);
        (cluster_id, list["members"].as_array().map_or(0, Vec::len))
    };
    let expected = (list(&member.endpoint).0, proxies.len());
    assert!(expected.0.is_some());
    // The proxy does not wait for a slow member.
    wait_for("complete list", || {
        (list(&proxies[0].address) == expected).then_some(())
    });
    member.kill();
    assert_eq!(list(&proxies[0].address), expected);
}

#[test]
fn gateway_threads_use_batch_scheduling() {
    let gateway = Proxy::start("gateway", "127.0.0.1:1", &[]);
    let threads = format!("/proc/{}/task", gateway.process.0.id());
    for thread in std::fs::read_dir(threads).expect("threads") {
        let path = thread.expect("thread").path().join("stat");
        let stat = std::fs::read_to_string(path).expect("stat");
        // Its name is in parentheses and may contain spaces; the policy is the 39th field behind
        // it.
        let (_, fields) = stat.rsplit_once(") ").expect("name");
        let policy = fields.split(' ').nth(38);
        assert_eq!(policy, Some("3"), "SCHED_BATCH: {stat}");
    }
}

#[test]
fn a_gateway_forwards_to_a_reachable_member() {
    let mut member = Member::start(&[]);
    let nobody = format!("127.0.0.1:{}", free_port());
    let endpoints = format!("http://{nobody},{}", member.endpoint);
    let gateway = Proxy::start("gateway", &endpoints, &[]);
    for _ in 0..4 {
        assert!(get(&gateway.address, "/version").contains("etcdserver"));
    }
    // With none left, the inactive ones are tried before their delay is over.
    member.kill();
    let mut turned_away = TcpStream::connect(&gateway.address).expect("connect");
    assert!(!matches!(turned_away.read(&mut [0]), Ok(1)));
    member.restart();
    assert!(get(&gateway.address, "/version").contains("etcdserver"));
}

#[test]
fn watchers_behind_a_proxy_share_a_watch_and_miss_nothing() {
    let mut member = Member::start(&[]);
    let proxy = json_proxy(&member.endpoint, &[]);
    let address = proxy.address.as_str();
    let put = |value: &str| {
        let (status, body) = call(
            address,
            "kv/put",
            "",
            &format!(r#"{{"key":"YQ==","value":"{value}"}}"#),
        );
        assert_eq!(status, "HTTP/1.1 200 OK", "{body}");
    };
    put("MA==");
    let mut watchers: Vec<_> = (0..3)
        .map(|_| watch(address, r#"{"key":"YQ=="}"#))
        .collect();
    for watcher in &mut watchers {
        let created = watcher.next().expect("a response");
        assert!(created.contains("\"created\":true"), "{created}");
    }
    put("MQ==");
    for watcher in &mut watchers {
        let event = watcher.next().expect("an event");
        assert!(event.contains("\"value\":\"MQ==\""), "{event}");
    }
    // The member updates the gauge after it has sent the events, so it may still count a probe.
    wait_for("single watch", || {
        (metric(&member.endpoint, "etcd_debugging_mvcc_watcher_total ") == "1").then_some(())
    });
    let mut early = watch(address, r#"{"key":"YQ==","start_revision":"2"}"#);
    let mut past = String::new();
    while !past.contains("\"value\":\"MQ==\"") {
        past += &early.next().expect("an event");
    }
    assert!(past.contains("\"value\":\"MA==\""), "{past}");
    // The watch resumes at the next revision, and no event is repeated.
    member.kill();
    member.restart();
    // A write is not retried if it finds the broken connection. The health check gives up after a
    // second.
    wait_for("healthy proxy", || {
        let request = "GET /proxy/health HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
        let (_, health) = exchange(address, request);
        health.contains(r#""health":"true""#).then_some(())
    });
    put("Mg==");
    for watcher in &mut watchers {
        let event = watcher.next().expect("an event");
        assert!(event.contains("\"value\":\"Mg==\""), "{event}");
        assert_eq!(event.matches("\"kv\"").count(), 1, "{event}");
    }
    assert!(get(address, "/metrics").contains("etcd_debugging_mvcc_watcher_total"));
    assert!(get(address, "/version").contains("etcdserver"));
}

#[test]
fn users_and_codes_pass_through_a_proxy() {
    let member = Member::start(&[]);
    let proxy = json_proxy(&member.endpoint, &["--namespace=team/"]);
    let address = proxy.address.as_str();
    for (path, body) in [
        ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
        ("auth/user/add", r#"{"name":"root","password":"secret"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        let (status, body) = call(address, path, "", body);
        assert_eq!(status, "HTTP/1.1 200 OK", "{path}: {body}");
    }
    let whole = r#"{"key":"AA==","range_end":"AA=="}"#;
    let (status, body) = call(address, "kv/range", "", whole);
    assert_eq!(status, "HTTP/1.1 400 Bad Request");
    assert_eq!(
        body,
        r#"{"code":3,"message":"etcdserver: user name is empty"}"#
    );
    let login = r#"{"name":"root","password":"secret"}"#;
    let (_, body) = call(address, "auth/authenticate", "", login);
    let token = body
        .split("\"token\":\"")
        .nth(1)
        .and_then(|rest| rest.split('"').next());
    let token = format!("Authorization: {}\r\n", token.expect("a token"));
    let (_, body) = call(address, "kv/range", &token, whole);
    assert!(body.contains("\"key\":\"YQ==\""), "{body}");
    let (_, body) = call(&member.endpoint, "kv/range", &token, whole);
    assert!(body.contains("\"key\":\"dGVhbS9h\""), "{body}");
}

#[test]
fn limits_of_zero_and_an_empty_metrics_host_work_as_in_etcd() {
    let member = Member::start(&[]);
    let port = free_port();
    let metrics = format!("--metrics-addr=http://:{port}");
    let flags = ["--max-send-bytes=0", "--max-recv-bytes=0", metrics.as_str()];
    let proxy = json_proxy(&member.endpoint, &flags);
    let (status, body) = call(&proxy.address, "kv/put", "", r#"{"key":"YQ=="}"#);
    assert_eq!(status, "HTTP/1.1 200 OK", "{body}");
    assert!(get(&format!("127.0.0.1:{port}"), "/version").contains("etcdserver"));
}

#[test]
fn a_namespace_hides_the_inspection_service() {
    let member = Member::start(&[]);
    for (flags, status) in [
        (&[][..], "200 OK"),
        (&["--namespace=team/"], "501 Not Implemented"),
    ] {
        let proxy = json_proxy(&member.endpoint, flags);
        let response = call(
            &proxy.address,
            "inspection/history",
            "",
            r#"{"key":"YQ=="}"#,
        );
        assert_eq!(response.0, format!("HTTP/1.1 {status}"), "{}", response.1);
    }
}

#[test]
fn a_write_waits_until_the_owner_of_its_key_has_given_it_up() {
    let member = Member::start(&[]);
    let flags = ["--namespace=t", "--experimental-leasing-prefix=n"];
    let proxy = json_proxy(&member.endpoint, &flags);
    let direct = |path: &str, body: &str| call(&member.endpoint, path, "", body).1;
    // The key `ta`, and the note `tna` on it.
    let (key, note) = (r#"{"key":"dGE="}"#, r#"{"key":"dG5h"}"#);
    direct("kv/put", key);
    direct("kv/put", note);
    let mut owner = watch(&member.endpoint, r#"{"key":"dG5h","start_revision":"4"}"#);
    let address = proxy.address;
    let from_a = r#"{"key":"YQ==","range_end":"AA=="}"#;
    let writer = std::thread::spawn(move || call(&address, "kv/deleterange", "", from_a));
    assert!(
        owner.any(|line| line.contains(r#""value":"UkVWT0tF""#)),
        "no REVOKE"
    );
    assert!(direct("kv/range", key).contains("kvs"));
    direct("kv/deleterange", note);
    assert!(writer.join().unwrap().1.contains(r#""deleted":"1""#));
}

#[test]
fn a_write_whose_client_has_gone_does_not_wait_for_the_cluster() {
    let mut member = Member::start(&[]);
    let proxy = json_proxy(&member.endpoint, &[]);
    let half_closed_put = |key: &str| {
        let body = format!(r#"{{"key":"{key}"}}"#);
        let request = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n\r\n{body}",
            proxy.address,
            body.len()
        );
        let mut stream = TcpStream::connect(&proxy.address).expect("connect");
        let timeout = Some(Duration::from_secs(60));
        stream.set_read_timeout(timeout).expect("timeout");
        stream.write_all(request.as_bytes()).expect("send");
        stream.shutdown(std::net::Shutdown::Write).expect("close");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    };
    wait_for("put", || {
        half_closed_put("YQ==").contains("200 OK").then_some(())
    });
    member.kill();
    // The first one may still find the broken connection.
    wait_for("cancellation", || {
        half_closed_put("Yg==")
            .contains("context canceled")
            .then_some(())
    });
    member.restart();
    let (status, found) = call(&proxy.address, "kv/range", "", r#"{"key":"Yg=="}"#);
    assert!(status.contains("200") && !found.contains("kvs"), "{found}");
}

#[test]
fn calls_pass_over_a_learner_among_the_endpoints() {
    let (voter, port) = (Member::start(&[]), free_port());
    let url = format!("http://127.0.0.1:{port}");
    let add = format!(r#"{{"peerURLs":["{url}"],"isLearner":true}}"#);
    call(&voter.endpoint, "cluster/member/add", "", &add);
    let learner = Member::join(
        port,
        &format!("m0=http://{},joined={url}", voter.peer_endpoint),
    );
    wait_for("the learner", || {
        learner
            .log()
            .contains("ready to serve client requests")
            .then_some(())
    });
    let proxy = json_proxy(&format!("{},{}", learner.endpoint, voter.endpoint), &[]);
    for _ in 0..6 {
        let (status, body) = call(&proxy.address, "kv/put", "", r#"{"key":"YQ=="}"#);
        assert!(status.contains("200"), "{body}");
        let first = watch(&proxy.address, r#"{"key":"YQ=="}"#).next();
        assert!(
            first.as_ref().is_some_and(|it| it.contains("created")),
            "{first:?}"
        );
        let (_, body) = call(&proxy.address, "lease/keepalive", "", r#"{"ID":1}"#);
        assert!(body.contains(r#""ID":"1""#), "{body}");
        // For the next round to begin with the other member.
        call(&proxy.address, "maintenance/status", "", "{}");
    }
}

#[test]
fn shared_watches_prefer_a_member_with_a_leader_but_need_none() {
    let mut minority = Member::cluster(2, &["--heartbeat-interval=50", "--election-timeout=500"]);
    minority.truncate(1);
    wait_for("loss of the leader", || {
        (metric(&minority[0].endpoint, "etcd_server_has_leader ") == "0").then_some(())
    });
    let alone = json_proxy(&minority[0].endpoint, &[]);
    assert!(watch(&alone.address, r#"{"key":"YQ=="}"#).any(|line| line.contains("created")));

    // It stands for the majority, since a proxy does not compare its endpoints.
    let majority = Member::start(&[]);
    let endpoints = format!("{},{}", minority[0].endpoint, majority.endpoint);
    call(&majority.endpoint, "kv/put", "", r#"{"key":"YQ=="}"#);
    for _ in 0..4 {
        let proxy = json_proxy(&endpoints, &[]);
        // The proxy can only prefer a member to which it is connected.
        wait_for("connection to the majority", || {
            let read = r#"{"key":"YQ==","serializable":true}"#;
            let (_, found) = call(&proxy.address, "kv/range", "", read);
            found.contains("kvs").then_some(())
        });
        let mut lines = watch(&proxy.address, r#"{"key":"YQ==","start_revision":"2"}"#);
        assert!(lines.any(|line| line.contains("events")));
    }
}

#[test]
fn a_watch_that_requires_a_leader_does_not_wait_for_a_frozen_member() {
    let mut members = Member::cluster(2, &["--heartbeat-interval=50", "--election-timeout=500"]);
    let endpoints = format!("{},{}", members[0].endpoint, members[1].endpoint);
    // Without pings, nothing else ends the wait.
    let proxy = json_proxy(&endpoints, &["--dial-keepalive-time=1h"]);
    let mut responders = std::collections::BTreeSet::new();
    wait_for("connections to both members", || {
        let (_, status) = call(&proxy.address, "maintenance/status", "", "{}");
        responders.extend(
            status
                .split(',')
                .find(|it| it.contains("member_id"))
                .map(str::to_owned),
        );
        (responders.len() == 2).then_some(())
    });
    kill(Pid::from_raw(members[1].pid() as i32), Signal::SIGSTOP).unwrap();
    wait_for("loss of the leader", || {
        (metric(&members[0].endpoint, "etcd_server_has_leader ") == "0").then_some(())
    });
    let (_, response) = call(
        &proxy.address,
        "watch",
        "Grpc-Metadata-Hasleader: true\r\n",
        r#"{"create_request":{"key":"YQ=="}}"#,
    );
    members[1].kill();
    assert!(response.contains("no leader"), "{response}");
}

#[tokio::test]
async fn unread_streams_of_one_client_do_not_delay_another() {
    let member = Member::start(&[]);
    let proxy = json_proxy(&member.endpoint, &[]);
    let (stuck, other) = (
        Connection::to(&proxy.address),
        Connection::to(&proxy.address),
    );
    for number in 0..40 {
        let put = PutRequest {
            key: format!("/a/{number}").into(),
            value: vec![0; 200_000].into(),
            ..Default::default()
        };
        other.call::<_, PutResponse>("KV/Put", put).await.unwrap();
    }
    let (key, range_end) = connection::range("/a/");
    let list = RangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    let mut unread = Vec::new();
    for _ in 0..130 {
        let opened = stuck.stream::<_, RangeStreamResponse>("KV/RangeStream", list.clone());
        unread.push(opened.await.unwrap());
    }
    let listed: RangeResponse = other.call("KV/Range", list).await.unwrap();
    assert_eq!(listed.count, 40);
}

#[test]
fn a_proxy_serves_health_but_no_json_unless_it_is_asked_to() {
    let member = Member::start(&[]);
    let proxy = Proxy::start("grpc-proxy", &member.endpoint, &[]);
    assert!(get(&proxy.address, "/health").contains("health"));
    let (status, _) = call(&proxy.address, "kv/range", "", r#"{"key":"YQ=="}"#);
    assert_eq!(status, "HTTP/1.1 404 Not Found");
}

#[test]
fn a_proxy_enforces_cors_and_the_host_whitelist() {
    let member = Member::start(&[]);
    let flags = ["--cors=http://a.example", "--host-whitelist=localhost"];
    let proxy = json_proxy(&member.endpoint, &flags);
    let ask = |host: &str, origin: &str| {
        let request = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{{}}"
        );
        let (head, _) = exchange(&proxy.address, &request);
        let allowed = "access-control-allow-origin: ";
        let allowed = head
            .iter()
            .find_map(|line| Some(line.to_lowercase().strip_prefix(allowed)?.to_owned()));
        (head[0].clone(), allowed)
    };
    let (status, allowed) = ask("localhost", "http://a.example");
    assert_ne!(status, "HTTP/1.1 421 Misdirected Request");
    assert_eq!(allowed.as_deref(), Some("http://a.example"));
    assert_eq!(ask("localhost", "http://b.example").1, None);
    let rejected = ask("evil.example", "http://a.example");
    assert_eq!(
        rejected,
        ("HTTP/1.1 421 Misdirected Request".to_owned(), None)
    );
}

#[test]
fn completions_and_the_manual_know_both_commands() {
    let described = |what: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_etcd"))
            .arg("config")
            .args(what)
            .output()
            .expect("etcd runs");
        String::from_utf8(output.stdout).expect("text")
    };
    for shell in ["bash", "zsh", "fish"] {
        let script = described(&["completion", shell]);
        for flag in ["retry-delay", "resolver-prefix"] {
            assert!(script.contains(flag), "{shell}: {flag}");
        }
    }
    let manual = described(&["man"]);
    for command in ["etcd\\-gateway", "etcd\\-grpc\\-proxy"] {
        assert!(manual.contains(command), "{command}: {manual}");
    }
}
