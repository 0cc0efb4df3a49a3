//! Prefix quotas, `top --clients` and the audit log, with the programs.

use std::process::Command;

use etcd_base::pb::etcdserverpb::AuthenticateRequest;
use etcd_base::pb::etcdserverpb::auth_client::AuthClient;
use etcd_harness::{Capture, Member};
use serde_json::Value;

use crate::http;

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");

/// Returns standard output, or standard error if the program fails.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    Command::new(program)
        .env_clear()
        .args(arguments)
        .capture()
        .into_result()
}

#[track_caller]
fn fails(result: Result<String, String>, text: &str) {
    let error = result.expect_err(text);
    assert!(error.contains(text), "{error}");
}

fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn a_quota_holds_at_every_member_and_after_a_restore() {
    let mut members = Member::cluster(3, &[]);
    let first = |line: &str| members[0].ctl(line).into_result();
    for (line, problem) in [
        ("quota set /a/", "requires --bytes or --keys"),
        ("quota set /a/ --bytes 1GiG", "--bytes=1GiG: give a number"),
        (
            "quota set /a/ --keys 1 --history-bytes 1MB",
            "requires --bytes",
        ),
        ("quota remove /a/", "/a/ has no quota"),
    ] {
        fails(first(line), problem);
    }
    // As left by a change that was interrupted.
    for role in ["etcd-quota:1:keys=7:/a/", "etcd-quota:2:keys=8:/a/"] {
        first(&format!("role add {role}")).unwrap();
    }
    for _ in 0..2 {
        let set = first("quota set /a/ --bytes 1KiB --keys 2").unwrap();
        assert_eq!(
            words(&set),
            "QUOTA KEYS SIZE WITH HISTORY /a/ 0 of 2 0 B of 1.0 kB 0 B of 2.0 kB"
        );
        assert_eq!(
            first("role list").unwrap(),
            "etcd-quota:3:bytes=1024,history-bytes=1024,keys=2:/a/\n"
        );
    }
    let listed: Value = serde_json::from_str(&first("quota list -w json").unwrap()).unwrap();
    assert_eq!(
        ["keys", "bytes", "history_bytes"].map(|name| &listed["quotas"][0][name]),
        [2, 1024, 1024]
    );
    first("put /a/1 x").unwrap();
    first("put /a/2 x").unwrap();
    assert_eq!(
        first("get --prefix --keys-only /").unwrap(),
        "/a/1\n\n/a/2\n\n"
    );
    let exceeded = r#"quota of prefix "/a/" exceeded: the limit is 2 keys"#;
    for member in &members {
        // The list waits until this member has applied the puts.
        assert!(words(&member.ctl("quota list").expect_success()).contains("/a/ 2 of 2"));
        fails(member.ctl("put /a/3 x").into_result(), exceeded);
    }
    assert!(words(&first("usage /a").unwrap()).contains("WITH HISTORY /a/ 2 of 2"));
    assert!(!first("usage /b").unwrap().contains("QUOTA"));
    let metric = r#"etcd_prefix_quota_usage_ratio{limit="keys",prefix="/a/"} 1"#;
    assert!(http::get(&members[0].endpoint, "/metrics").contains(metric));

    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("snapshot.db").display().to_string();
    first(&format!("snapshot save {snapshot}")).unwrap();
    first("quota remove /a/").unwrap();
    first("put /a/3 x").unwrap();
    assert!(
        !http::get(&members[0].endpoint, "/metrics").contains("etcd_prefix_quota_usage_ratio{")
    );
    members.clear();

    let mut restored = Member::start(&[]);
    restored.kill();
    std::fs::remove_dir_all(restored.data_dir()).unwrap();
    let data = format!("--data-dir={}", restored.data_dir().display());
    run(
        env!("CARGO_BIN_EXE_etcdutl"),
        &["snapshot", "restore", &snapshot, &data],
    )
    .unwrap();
    restored.restart();
    fails(restored.ctl("put /a/3 x").into_result(), exceeded);
    restored.ctl("del /a/1").expect_success();
    restored.kill();
    restored.restart();
    restored.ctl("put /a/3 x").expect_success();
    fails(restored.ctl("put /a/4 x").into_result(), exceeded);
}

#[test]
fn top_shows_clients_to_root_and_the_audit_log_is_complete_after_a_stop() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.log");
    let audit = format!("--audit-log={}", path.display());
    let mut member = Member::start(&[
        &audit,
        "--audit-log-events=denied, writes",
        "--memory-budget-bytes=20000000",
    ]);
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add \x1b[2Jweb:w",
        "auth enable",
    ] {
        member.ctl(line).expect_success();
    }
    let top = |more: &str| {
        member
            .ctl(&format!("top --clients --interval=200ms {more}"))
            .into_result()
    };
    fails(top("--user=\x1b[2Jweb:w"), "requires the root role");
    let screen = top("--user=root:r").unwrap();
    assert!(
        screen.contains("\\x1b[2Jweb") && !screen.contains('\x1b'),
        "{screen}"
    );
    let json: Value = serde_json::from_str(&top("--user=root:r -w json").unwrap()).unwrap();
    let logins = json["expensive_requests"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["operation"] == "Authenticate");
    assert!(
        logins
            .map(|it| &it["user"])
            .any(|user| user == "\x1b[2Jweb"),
        "{json}"
    );
    assert!(
        http::get(&member.endpoint, "/metrics")
            .contains("etcd_server_admission_memory_budget_bytes 2e+07")
    );

    member.ctl("--user=root:r put k secret").expect_success();
    assert!(member.terminate().success());
    let text = std::fs::read_to_string(&path).unwrap();
    let records = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let records: Vec<_> = records
        .map(|it| format!("{} {} {}", it["user"], it["operation"], it["result"]))
        .collect();
    assert_eq!(
        records,
        [
            r#""\u001b[2Jweb" "Clients" "PermissionDenied""#,
            r#""root" "Put" "OK""#
        ]
    );
}

#[test]
fn settings_that_would_audit_nothing_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!("--data-dir={}", directory.path().display());
    for (flags, problem) in [
        ("--audit-log=true", "neither journal nor a path"),
        (
            "--audit-log=/missing/directory/audit.log",
            "cannot open /missing/directory/audit.log",
        ),
        (
            "--audit-log-events=writes",
            "has no effect without --audit-log",
        ),
        (
            "--audit-log=journal --audit-log-events=write",
            "unknown event",
        ),
        (
            "--audit-log=journal --audit-log-events=",
            "nothing would be recorded",
        ),
        (
            "--audit-log=journal --audit-log-prefixes=/a/",
            "has neither",
        ),
        ("--memory-budget-bytes=256", "the minimum is 16777216"),
    ] {
        let arguments: Vec<_> = flags
            .split(' ')
            .chain([&*data, "--listen-peer-urls=http://192.0.2.1:1"])
            .collect();
        fails(run(ETCD, &arguments), problem);
    }
}

#[tokio::test]
async fn requests_of_a_deleted_user_are_audited_as_denied() {
    let directory = tempfile::tempdir().unwrap();
    let (path, key) = (
        directory.path().join("audit.log"),
        directory.path().join("key"),
    );
    std::fs::write(&key, "secret").unwrap();
    let mut member = Member::start(&[
        &format!("--audit-log={}", path.display()),
        "--audit-log-events=denied",
        &format!(
            "--auth-token=jwt,sign-method=HS256,priv-key={}",
            key.display()
        ),
    ]);
    for line in [
        "user add root:r",
        "user grant-role root root",
        "user add ann:a",
        "auth enable",
    ] {
        member.ctl(line).expect_success();
    }
    let mut client = AuthClient::connect(format!("http://{}", member.endpoint))
        .await
        .unwrap();
    let login = AuthenticateRequest {
        name: "ann".to_owned(),
        password: "a".to_owned(),
    };
    let token = client.authenticate(login).await.unwrap().into_inner().token;
    member.ctl("--user=root:r user delete ann").expect_success();
    fails(
        member.ctl("--user=root:r user get ann").into_result(),
        "not found",
    );
    for line in ["get k", "put k v", "user list"] {
        member
            .ctl(&format!("--auth-jwt-token={token} {line}"))
            .into_result()
            .unwrap_err();
    }
    assert!(member.terminate().success());
    let text = std::fs::read_to_string(&path).unwrap();
    let records = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut records =
        Vec::from_iter(records.map(|it| format!("{} {}", it["user"], it["operation"])));
    // The client may repeat a request.
    records.dedup();
    assert_eq!(
        records,
        [r#""ann" "Range""#, r#""ann" "Put""#, r#""ann" "UserList""#]
    );
}
