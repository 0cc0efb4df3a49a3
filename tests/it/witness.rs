//! Two members and a witness, with real processes and a mock of S3.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::failover::{leads, wait_for};
use crate::http;
use crate::member::{Member, free_port};

const ADD: &str = r#"{"add":"s3://bucket/witness"}"#;
const REMOVE: &str = r#""remove""#;

#[derive(Default)]
struct Objects {
    /// Entity tag and content, by path.
    stored: BTreeMap<String, (usize, Vec<u8>)>,
    writes: usize,
    is_down: bool,
    ignored_header: &'static str,
}

struct Pair {
    members: Vec<Member>,
    objects: Arc<Mutex<Objects>>,
    _credentials: tempfile::NamedTempFile,
}

fn serve(stream: &TcpStream, objects: &Mutex<Objects>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = reader
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|it| !it.is_empty())
        .collect();
    let header = |name: &str| {
        head.iter()
            .find_map(|it| it.strip_prefix(&format!("{name}: ")))
    };
    let mut body = vec![0; header("content-length").map_or(0, |it| it.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let (path, mut objects) = (head.first()?.split(' ').nth(1)?, objects.lock().unwrap());
    let ignored = objects.ignored_header;
    let condition = |name| header(name).filter(|_| name != ignored);
    let stored = objects.stored.get(path).cloned();
    let tag = stored.as_ref().map(|(tag, _)| format!("\"{tag}\""));
    let (status, (tag, body)) = match stored {
        _ if objects.is_down => (503, (0, Vec::new())),
        Some(found) if head[0].starts_with("GET") => (200, found),
        None if head[0].starts_with("GET") => {
            (404, (0, b"<Error><Code>NoSuchKey</Code></Error>".to_vec()))
        }
        Some(_) if condition("if-none-match").is_some() => (412, (0, Vec::new())),
        _ if condition("if-match").is_some_and(|it| Some(it) != tag.as_deref()) => {
            (412, (0, Vec::new()))
        }
        _ => {
            objects.writes += 1;
            let tag = objects.writes;
            objects.stored.insert(path.to_owned(), (tag, body));
            (200, (tag, Vec::new()))
        }
    };
    let head = format!(
        "HTTP/1.1 {status} X\r\netag: \"{tag}\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    reader
        .get_mut()
        .write_all(&[head.as_bytes(), &body].concat())
        .ok()
}

impl Pair {
    fn start(flags: &[&str]) -> Self {
        let (listener, objects) = (
            TcpListener::bind("127.0.0.1:0").unwrap(),
            Arc::<Mutex<Objects>>::default(),
        );
        let mut credentials = tempfile::NamedTempFile::new().unwrap();
        let address = listener.local_addr().unwrap();
        write!(credentials, "\u{feff}AWS_ENDPOINT_URL=http://{address}\r\nexport AWS_ALLOW_HTTP=true\r\nAWS_ACCESS_KEY_ID=id\r\nAWS_SECRET_ACCESS_KEY=\"secret\"").unwrap();
        let served = objects.clone();
        std::thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|it| serve(&it, &served).unwrap_or(()))
        });
        let file = format!(
            "--witness-credentials-file={}",
            credentials.path().display()
        );
        let flags = [
            &[&*file, "--heartbeat-interval=50", "--election-timeout=500"],
            flags,
        ]
        .concat();
        let members = Member::start_cluster(&[Path::new(env!("CARGO_BIN_EXE_etcd")); 2], &flags);
        Self {
            members,
            objects,
            _credentials: credentials,
        }
    }

    fn with_witness() -> Self {
        let pair = Self::start(&[]);
        assert_eq!(pair.command(0, ADD), "");
        pair.await_redundancy();
        pair
    }

    /// As `etcd cluster witness` does.
    fn command(&self, at: usize, body: &str) -> String {
        let request = format!(
            "POST /members/witness HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        http::exchange(&self.members[at].peer_endpoint, &request).1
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

fn ctl(member: &Member, arguments: &str) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdctl"));
    let output = command
        .env_clear()
        .args(["--endpoints", &member.endpoint])
        .args(arguments.split(' '))
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

fn put(member: &Member, key: &str) {
    wait_for("write", || {
        ctl(member, &format!("put {key} 1")).0.then_some(())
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
    let mut pair = Pair::with_witness();
    assert_eq!(ctl(&pair.members[0], "member list").1.lines().count(), 2);
    let (first, second) = pair.await_redundancy();
    pair.members[first].kill();
    put(&pair.members[second], "alone");
    assert_eq!(states(&pair.members[second]), "available single_copy");
    let findings = ctl(&pair.members[second], "doctor").1;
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
        ctl(&pair.members[first], "get --prefix --keys-only ").1,
        "alone\n\nlast\n\nprobe\n\nrestarted\n\n"
    );
}

#[test]
fn a_store_that_ignores_a_condition_is_rejected_and_an_outage_only_warns() {
    let pair = Pair::start(&[]);
    for (header, expected) in [
        ("if-match", "accepts 5 writes"),
        ("if-none-match", "ignores the condition"),
    ] {
        pair.objects.lock().unwrap().ignored_header = header;
        let response = pair.command(0, ADD);
        assert!(response.contains(expected), "{response}");
        assert_eq!(states(&pair.members[0]), "");
    }
    pair.objects.lock().unwrap().ignored_header = "";
    assert_eq!(pair.command(0, ADD), "");
    pair.await_redundancy();
    assert_eq!(pair.command(1, ADD), "");
    assert!(
        pair.command(1, r#"{"add":"s3://other"}"#)
            .contains("has a witness at s3://bucket/witness")
    );
    for rejected in [
        "member add m2 --peer-urls=http://127.0.0.1:1 --promote",
        "downgrade enable 3.6",
    ] {
        // At first, a member is rejected because the others have not been connected for long enough.
        let output = wait_for(rejected, || {
            Some(ctl(&pair.members[0], rejected))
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
        Some(ctl(&pair.members[0], &add)).filter(|it| it.0)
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
        ctl(&pair.members[follower], &promote)
            .1
            .find("witness remove first")
    });

    assert_eq!(pair.command(0, r#""probe""#), "");
    pair.objects.lock().unwrap().is_down = true;
    assert!(pair.command(0, r#""probe""#).contains("503"));
    await_log(&pair.members[0], "the witness is unavailable");
    put(&pair.members[0], "outage");
    assert_eq!(pair.command(1, REMOVE), "");
    wait_for("removal", || {
        states(&pair.members[0]).is_empty().then_some(())
    });
}

#[test]
fn an_outdated_copy_of_a_member_and_a_new_cluster_do_not_use_the_witness() {
    let mut pair = Pair::with_witness();
    let path = pair.members[0].data_dir().join("member/witness.json");
    let read = || std::fs::read(&path).ok();
    let copy = wait_for("claim", read);
    let claim = serde_json::from_slice::<serde_json::Value>(&copy).unwrap();
    let name = format!("/bucket/witness/{}", claim["claim"].as_str().unwrap());
    let is_current = |pair: &Pair| {
        Some(
            pair.objects.lock().unwrap().stored.get(&name)?.1 == claim["next"].as_str()?.as_bytes(),
        )
    };
    wait_for("claim", || is_current(&pair));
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
fn a_record_that_has_been_rolled_back_elects_nobody() {
    let mut pair = Pair::with_witness();
    let (leader, follower) = pair.await_redundancy();
    let objects = pair.objects.clone();
    let with_suffix = |suffix: &str| {
        let mut stored = objects.lock().unwrap().stored.clone();
        stored.retain(|name, _| name.ends_with(suffix));
        stored
    };
    let earlier = with_suffix(".json");
    pair.members[follower].kill();
    put(&pair.members[leader], "alone");
    wait_for("renewal", || {
        let record: serde_json::Value =
            serde_json::from_slice(&with_suffix(".json").pop_first()?.1.1).ok()?;
        with_suffix(".claim")
            .into_values()
            .find(|(_, token)| token.starts_with(format!("{}-", record["serial"]).as_bytes()))
    });
    pair.members[leader].kill();
    objects.lock().unwrap().stored.extend(earlier);
    pair.members[follower].start_again();
    await_log(&pair.members[follower], "has been rolled back");
}

#[test]
fn a_stopped_member_is_replaced() {
    let mut pair = Pair::with_witness();
    let port = free_port();
    let replace = format!("member replace m1 joined --peer-urls=http://127.0.0.1:{port}");
    assert!(ctl(&pair.members[0], &replace).1.contains("stop it first"));
    pair.members[1].kill();
    put(&pair.members[0], "alone");
    let (is_done, output) = ctl(&pair.members[0], &replace);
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
    let mut pair = Pair::start(&["--witness=s3://bucket/witness/"]);
    let (leader, follower) = pair.await_redundancy();
    assert!(
        pair.command(0, REMOVE)
            .contains("ETCD_WITNESS would add it again")
    );
    pair.objects
        .lock()
        .unwrap()
        .stored
        .retain(|name, _| !name.ends_with(".json"));
    pair.members[follower].kill();
    await_log(&pair.members[leader], ".json is missing");
    assert!(!ctl(&pair.members[leader], "--command-timeout=1s put a 1").0);
    assert!(
        !pair
            .objects
            .lock()
            .unwrap()
            .stored
            .keys()
            .any(|it| it.ends_with(".json"))
    );
}

#[test]
fn the_data_and_the_witness_of_d6e76ab_are_continued() {
    let (mut pair, stored) = (Pair::start(&[]), crate::released::d6e76ab());
    for (member, name) in pair.members.iter_mut().zip(["m0", "m1"]) {
        member.kill();
        std::fs::remove_dir_all(member.data_dir()).unwrap();
        std::fs::rename(stored.path().join(name), member.data_dir()).unwrap();
    }
    for file in stored.path().join("witness").read_dir().unwrap().flatten() {
        let path = format!("/bucket/witness/{}", file.file_name().display());
        let object = (0, std::fs::read(file.path()).unwrap());
        pair.objects.lock().unwrap().stored.insert(path, object);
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
        hash(&ctl(survivor, "endpoint hashkv -w json").1),
        hash(&reported)
    );
    assert_eq!(
        ctl(survivor, "user list").1 + &ctl(survivor, "role list").1,
        "u\nr\n"
    );
    assert!(ctl(survivor, "lease list").1.starts_with("found 1 leases"));
    put(survivor, "new");
}
