//! Logins with both kinds of token, with a certificate, and behind a reverse proxy.

use std::path::Path;
use std::process::Command;

use etcd_harness::{Member, Running, free_port, until};
use serde_json::json;

use super::{log_in, stored, visit, write_certificates};
use crate::browser::{Browser, tool};
use crate::http;

const ROOT: &str = "--user=root:secret";

/// Enables authentication. `root` and `writer` have the password `secret`, and `k` has a value.
fn secure(member: &Member) {
    for command in [
        "put k old",
        "user add root:secret",
        "user grant-role root root",
        "role add writers",
        "role grant-permission writers readwrite k",
        "user add writer:secret",
        "user grant-role writer writers",
        "user add nobody:secret",
        "auth enable",
    ] {
        member.ctl(command).expect_success();
    }
}

fn begin_draft(browser: &mut Browser) {
    browser.click("Edit");
    browser.fill("textarea", "draft");
    browser.shows("+ draft");
}

#[test]
fn a_token_that_is_no_longer_valid_asks_again_and_keeps_the_draft() {
    let directory = tempfile::tempdir().expect("directory");
    let key = directory.path().join("key");
    std::fs::write(&key, [7; 32]).expect("key");
    let jwt = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        key.display()
    );
    for flag in [&*jwt, "--auth-token=simple"] {
        let mut member = Member::start(&[flag, "--bcrypt-cost=4"]);
        secure(&member);
        let Some(mut browser) = visit(&member, "keys/k") else {
            return;
        };
        log_in(&mut browser, "root", "secret");
        begin_draft(&mut browser);
        // A JWT ends with any change of users, and a simple token with a restart.
        member.ctl_ok(&[ROOT, "user", "add", "another:secret"]);
        if flag.ends_with("simple") {
            member.terminate();
            member.restart();
        }
        browser.evaluate("document.querySelector('.editor .main').click()");
        browser.shows("Your session has expired");
        // Another user would get a new page.
        log_in(&mut browser, "writer", "secret");
        browser.await_questions(1);
        log_in(&mut browser, "root", "secret");
        browser.until("!document.querySelector('.login')");
        browser.click("Log out");
        browser.await_questions(2);
        browser.click("Save");
        browser.shows("Written at revision");
        let value = member.ctl_ok(&[ROOT, "get", "--print-value-only", "k"]);
        assert_eq!(value, "draft\n");
        browser.finish();
    }
}

#[test]
fn logging_out_ends_the_token_on_all_members() {
    let mut members = Member::cluster(3, &["--bcrypt-cost=4"]);
    secure(&members[0]);
    let Some(mut browser) = visit(&members[0], "keys/k") else {
        return;
    };
    log_in(&mut browser, "root", "secret");
    browser.shows("Edit");
    let token = browser.evaluate("network.token");
    let request = format!(
        "POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nConnection: close\r\nAuthorization: {}\r\nContent-Length: 14\r\n\r\n{{\"key\":\"aw==\"}}",
        token.as_str().expect("a token")
    );
    let statuses = |members: &[Member]| {
        let status = |it: &Member| http::exchange(&it.endpoint, &request).0[0][9..12].to_owned();
        Vec::from_iter(members.iter().map(status))
    };
    assert_eq!(statuses(&members), ["200"; 3]);
    browser.click("Log out");
    browser.shows("Log in to etcd on");
    assert_eq!(statuses(&members), ["401"; 3]);
    members[1].kill();
    members[1].restart();
    assert_eq!(statuses(&members), ["401"; 3]);
    browser.await_questions(0);
    browser.finish();
}

#[test]
fn a_visitor_learns_that_nobody_can_log_in_without_a_quorum() {
    let mut members = Member::cluster(3, &["--bcrypt-cost=4"]);
    secure(&members[0]);
    members[1].kill();
    members[2].kill();
    let Some(mut browser) = visit(&members[0], "") else {
        return;
    };
    browser.shows("The cluster has no quorum, so nobody can log in.");
    browser.picture("login-without-quorum");
    members[1].restart();
    browser.until("!document.querySelector('.failure')");
    log_in(&mut browser, "root", "secret");
    browser.shows("m2 is down");
    browser.finish();
}

#[test]
fn an_answer_about_one_user_never_stands_under_the_name_of_another() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    secure(&member);
    let Some(mut browser) = visit(&member, "users") else {
        return;
    };
    log_in(&mut browser, "root", "secret");
    browser.fill(".ask input", "k");
    browser.shows("cannot read this key");
    browser.disturb("explain", "delay");
    browser.evaluate(
        "{ const it = document.querySelector('.ask select'); it.value = 'writer'; it.dispatchEvent(new Event('change')) }",
    );
    browser.until("!document.body.innerText.includes('cannot read this key')");
    browser.disturb("explain", "");
    browser.shows("can read this key (role writers)");
    member.ctl_ok(&[ROOT, "user", "delete", "writer"]);
    browser.evaluate("dispatchEvent(new Event('again'))");
    browser.shows("cannot read this key");
    browser.never_shows("user name not found");
    browser.finish();
}

/// Gives a new browser the certificates in a directory, as its user would import them.
fn browser_of_alice(directory: &Path, origin: &str) -> Option<Browser> {
    let (certutil, pk12util) = (tool("nss", "certutil")?, tool("nss", "pk12util")?);
    Browser::start_with(|home| {
        let store = format!("sql:{}/.pki/nssdb", home.display());
        std::fs::create_dir_all(&store[4..]).expect("directory");
        let openssl = Path::new("openssl");
        for (program, arguments) in [
            (
                openssl,
                "pkcs12 -export -in alice.crt -inkey alice.key -out alice.p12 -passout pass:p",
            ),
            (&certutil, "-N --empty-password -d"),
            (&pk12util, "-i alice.p12 -W p -d"),
        ] {
            let mut command = Command::new(program);
            command.current_dir(directory).args(arguments.split(' '));
            command.args(arguments.ends_with("-d").then_some(&store));
            let output = command.output().expect(arguments);
            assert!(output.status.success(), "{arguments}: {output:?}");
        }
        // Headless Chromium cannot ask which certificate to send.
        let selection = json!({ format!("{origin},*"): { "setting": { "filters": [{}] } } });
        let exceptions = json!({ "exceptions": { "auto_select_certificate": selection } });
        let preferences = json!({ "profile": { "content_settings": exceptions } });
        std::fs::create_dir(home.join("Default")).expect("directory");
        std::fs::write(home.join("Default/Preferences"), preferences.to_string()).expect("file");
    })
}

#[test]
fn a_user_with_a_certificate_edits_over_tls_and_can_switch_users_but_not_log_out() {
    let directory = tempfile::tempdir().expect("directory");
    write_certificates(directory.path());
    let file = |name: &str| directory.path().join(name).display().to_string();
    let (plain, port) = (free_port(), free_port());
    let flags = [
        format!("--listen-client-urls=http://127.0.0.1:{plain},https://127.0.0.1:{port}"),
        format!("--cert-file={}", file("server.crt")),
        format!("--key-file={}", file("server.key")),
        format!("--trusted-ca-file={}", file("ca.crt")),
        "--client-cert-auth=true".to_owned(),
        "--browser-cert-cn=alice".to_owned(),
    ];
    let mut member = Member::start(&flags.each_ref().map(String::as_str));
    member.endpoint = format!("127.0.0.1:{plain}");
    secure(&member);
    for command in [
        "user add alice --no-password",
        "user grant-role alice writers",
    ] {
        member.ctl(&format!("{ROOT} {command}")).expect_success();
    }
    let origin = format!("https://etcd.test:{port}");
    let Some(mut browser) = browser_of_alice(directory.path(), &origin) else {
        return;
    };
    browser.open(&format!("{origin}/console/#users"));
    browser.shows("alice (client certificate)");
    browser.never_shows("Log out");
    browser.shows("Permission denied for user alice.");
    browser.pictures("certificate");
    browser.evaluate("location.hash = '#keys/k'");
    begin_draft(&mut browser);
    member.ctl_ok(&[ROOT, "put", "k", "theirs"]);
    browser.click("Overwrite");
    browser.shows("Written at revision");
    browser.click("Switch user");
    browser.click("Cancel");
    browser.until("!document.querySelector('.login')");
    // The keys of the previous user are not shown while those of the next are loading.
    browser.disturb("level", "delay");
    browser.click("Switch user");
    log_in(&mut browser, "root", "secret");
    browser.shows("root (password)");
    browser.until("!document.querySelector('[role=treeitem]')");
    browser.click("Users");
    browser.shows("Check permissions");
    browser.click("Log out");
    browser.shows("alice (client certificate)");
    browser.finish();
}

#[test]
fn the_console_works_behind_nginx_and_explains_its_errors() {
    let Some(nginx) = tool("nginx", "nginx") else {
        return;
    };
    let (directory, port) = (tempfile::tempdir().expect("directory"), free_port());
    let mut member = Member::start(&[&format!("--cors=http://etcd.test:{port}")]);
    member.ctl_ok(&["put", "k", "old"]);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|it| format!("{it}_temp_path {it};")).concat();
    let settings = format!(
        "daemon off; master_process off; user root root; pid pid; events {{}}
         http {{ access_log off; {temporary}
             server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://{}; }} }} }}",
        member.endpoint
    );
    std::fs::write(directory.path().join("nginx.conf"), settings).expect("file");
    let mut command = Command::new(nginx);
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]);
    let _nginx = Running(command.arg(directory.path()).spawn().expect("nginx"));
    until("nginx", || {
        std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://etcd.test:{port}/console/#keys/k"));
    begin_draft(&mut browser);
    member.ctl_ok(&["put", "k", "theirs"]);
    browser.click("Overwrite");
    browser.shows("Written at revision");
    assert_eq!(stored(&member, "k"), "draft");

    browser.click("Edit");
    browser.until("document.querySelector('textarea')");
    browser.evaluate(
        "{ const it = document.querySelector('textarea'); it.value = 'x'.repeat(900000); it.dispatchEvent(new Event('input')) }",
    );
    browser.click("Save");
    browser.shows("The value is too large for the reverse proxy.");
    browser.fill("textarea", "later");
    // nginx now responds in its place.
    member.terminate();
    browser.click("Save");
    browser.shows("It is not known yet whether your change has taken effect.");
    member.restart();
    browser.shows("has not taken effect so far");
    browser.click("Save");
    browser.shows("Written at revision");
    assert_eq!(stored(&member, "k"), "later");
    browser.finish();
}
