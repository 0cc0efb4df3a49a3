//! What `etcdctl doctor` and the console learn from the members about their settings.

use etcd_harness::{Member, wait_for};

use crate::http;

/// The findings on the console, for a visitor with this token.
fn overview(member: &Member, token: &str) -> String {
    post(member, "inspection/overview", token, "{}")
}

fn post(member: &Member, path: &str, token: &str, body: &str) -> String {
    let request = format!(
        "POST /v3/{path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nAuthorization: {token}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    http::exchange(&member.endpoint, &request).1
}

#[test]
fn settings_that_differ_are_shown_to_those_who_may_read_all_keys() {
    let mut members = Member::cluster(2, &["--auto-compaction-retention=1", "--bcrypt-cost=4"]);
    members[1].terminate();
    members[1].add_flag("--auto-compaction-retention=60m");
    members[1].add_flag("--max-txn-ops=77");
    members[1].restart();
    let member = &members[0];
    let found = member.ctl("doctor").text();
    assert!(
        found.contains("ETCD_MAX_TXN_OPS differs: \"128\" on "),
        "{found}"
    );
    assert_eq!(found.matches("[settings-differ]").count(), 1, "{found}");
    assert!(!http::get(&member.endpoint, "/metrics").contains("TXN_OPS"));

    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add web:secret",
        "auth enable",
    ] {
        assert!(member.ctl(line).is_success, "{line}");
    }
    for (user, sees) in [("root", true), ("web", false)] {
        let found = member.ctl(&format!("--user={user}:secret doctor")).text();
        assert_eq!(found.contains("[settings-differ]"), sees, "{found}");
        let login = format!(r#"{{"name":"{user}","password":"secret"}}"#);
        let login: serde_json::Value =
            serde_json::from_str(&post(member, "auth/authenticate", "", &login)).unwrap();
        let shown = wait_for("the overview", || {
            Some(overview(member, login["token"].as_str().unwrap()))
                .filter(|it| it.contains("even-members"))
        });
        assert_eq!(shown.contains("settings-differ"), sees, "{shown}");
    }
}

#[test]
fn users_and_roles_are_reported_while_authentication_is_disabled() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    for (line, is_found) in [
        ("quota set /a/ --keys=5", false),
        ("role add etcd-backup:require-encryption", false),
        ("role add web", true),
        ("role delete web", false),
        ("user add root:secret", true),
        ("user grant-role root root", true),
        ("auth enable", false),
    ] {
        assert!(member.ctl(line).is_success, "{line}");
        let found = member.ctl("--user=root:secret doctor").text();
        assert_eq!(
            found.contains("[authentication-disabled]"),
            is_found,
            "{line}: {found}"
        );
    }
}
