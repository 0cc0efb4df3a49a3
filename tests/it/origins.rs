//! What web pages can do in a real browser. Each name below `.test` resolves to the member, as a
//! page's own name does after DNS rebinding.

use etcd_harness::{Member, Proxy, free_port};
use serde_json::json;

use crate::browser::Browser;

/// The key `k`, and its value `hidden` in base64.
const KEY: &str = r#"'{"key":"aw=="}'"#;
const VALUE: &str = "aGlkZGVu";

fn start(flags: &[&str]) -> Member {
    let member = Member::start(&[&["--bcrypt-cost=4"], flags].concat());
    member.ctl_ok(&["put", "k", "hidden"]);
    member
}

fn url(name: &str, address: &str) -> String {
    format!("http://{}", address.replace("127.0.0.1", name))
}

/// Later scripts run in this origin. The text of an error is as good a page as any.
fn visit(browser: &mut Browser, origin: &str) {
    browser.open(&format!("{origin}/nothing"));
    browser.until(&format!("location.origin === '{origin}' && document.body"));
}

/// What the page can read of the response.
fn fetch(browser: &mut Browser, url: &str, options: &str) -> String {
    let script = format!("fetch('{url}', {{{options}}}).then(it => it.text(), () => '')");
    browser.evaluate(&script).as_str().unwrap().to_owned()
}

/// Whether the page reads the key with `fetch`, and with a WebSocket.
fn reads(browser: &mut Browser, server: &str, token: Option<&str>) -> [bool; 2] {
    let headers = token.map_or(json!({}), |it| json!({ "authorization": it }));
    let options = format!("method: 'POST', body: {KEY}, headers: {headers}");
    let fetched = fetch(browser, &format!("{server}/v3/kv/range"), &options);
    let protocols = token.map_or(json!([]), |it| json!(["Bearer", it]));
    let received = browser.evaluate(&format!(
        "new Promise(done => {{
            const socket = new WebSocket('{}/v3/kv/range', {protocols});
            socket.onopen = () => socket.send({KEY});
            socket.onmessage = message => done(message.data);
            socket.onclose = () => done('');
        }})",
        server.replace("http:", "ws:")
    ));
    [fetched, received.to_string()].map(|it| it.contains(VALUE))
}

fn deletes(browser: &mut Browser, server: &str, member: &Member) -> bool {
    let options = format!("method: 'POST', body: {KEY}, mode: 'no-cors'");
    fetch(browser, &format!("{server}/v3/kv/deleterange"), &options);
    let is_deleted = member.ctl_ok(&["get", "k"]).is_empty();
    member.ctl_ok(&["put", "k", "hidden"]);
    is_deleted
}

#[test]
fn only_own_and_listed_pages_use_keys_without_a_token() {
    let pages = format!("127.0.0.1:{}", free_port());
    let [listed, other] = ["listed.test", "other.test"].map(|name| url(name, &pages));
    let mut member = start(&[&format!("--listen-metrics-urls=http://{pages}")]);
    let cors = format!("--cors={listed}");
    let proxy = Proxy::start(
        "grpc-proxy",
        &member.endpoint,
        &["--enable-grpc-gateway", &cors],
    );
    let Some(mut browser) = Browser::start() else {
        return;
    };
    for has_list in [false, true] {
        if has_list {
            member.terminate();
            member.add_flag(&cors);
            member.restart();
        }
        let through_proxy = (!has_list).then_some((&proxy.address, true));
        for (address, is_listed) in through_proxy
            .into_iter()
            .chain([(&member.endpoint, has_list)])
        {
            let [own, rebound] = ["127.0.0.1", "rebound.test"].map(|name| url(name, address));
            for (page, server, is_served) in [
                (&own, &own, true),
                (&listed, &own, is_listed),
                (&other, &own, false),
                (&url("127.0.0.1", &pages), &own, false),
                (&rebound, &rebound, false),
            ] {
                visit(&mut browser, page);
                let [fetches, receives] = reads(&mut browser, server, None);
                let did = [fetches, receives, deletes(&mut browser, server, &member)];
                assert_eq!(did, [is_served; 3], "{page} at {server}");
            }
        }
    }
}

#[test]
fn a_rebound_page_reads_nothing_at_any_listener() {
    let [metrics, of_proxy] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let member = start(&[&format!("--listen-metrics-urls=http://{metrics}")]);
    let flag = format!("--metrics-addr=http://{of_proxy}");
    let proxy = Proxy::start("grpc-proxy", &member.endpoint, &[&flag]);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    for (address, path, text) in [
        (&member.endpoint, "/debug/vars", "cmdline"),
        (&member.peer_endpoint, "/members", "peerURLs"),
        (&metrics, "/metrics", "etcd_server"),
        (&proxy.address, "/metrics", "etcd_server"),
        (&of_proxy, "/metrics", "etcd_server"),
    ] {
        for (name, is_served) in [("127.0.0.1", true), ("rebound.test", false)] {
            visit(&mut browser, &url(name, address));
            let response = fetch(&mut browser, path, "");
            assert_eq!(response.contains(text), is_served, "{name}: {address}");
        }
    }
}

#[test]
fn with_authentication_any_page_can_log_in_but_gets_nothing_before() {
    let member = start(&[]);
    for command in [
        "user add root:p",
        "user grant-role root root",
        "auth enable",
    ] {
        member.ctl(command).expect_success();
    }
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let [server, page] = ["127.0.0.1", "other.test"].map(|name| url(name, &member.endpoint));
    visit(&mut browser, &page);
    let status = format!("{server}/v3/auth/status");
    assert_eq!(
        fetch(&mut browser, &status, "method: 'POST', body: '{}'"),
        ""
    );
    assert_eq!(fetch(&mut browser, &format!("{server}/metrics"), ""), "");
    let login = r#"method: 'POST', body: '{"name":"root","password":"p"}'"#;
    let login = fetch(
        &mut browser,
        &format!("{server}/v3/auth/authenticate"),
        login,
    );
    let login: serde_json::Value = serde_json::from_str(&login).unwrap();
    let token = login["token"].as_str();
    assert_eq!(reads(&mut browser, &server, token), [true; 2]);
    browser.evaluate(&format!("document.cookie = 'token={}'", token.unwrap()));
    assert_eq!(reads(&mut browser, &page, None), [false; 2]);

    // So the console works under any name.
    browser.open(&page);
    browser.fill("[name=name]", "root");
    browser.fill("[name=password]", "p");
    browser.click("Log in");
    browser.shows("The cluster has a single member");
}

#[test]
fn the_console_works_under_an_advertised_name_and_explains_any_other() {
    let port = free_port();
    let own = format!("http://own.test:{port}");
    let member = start(&[
        &format!("--listen-client-http-urls=http://127.0.0.1:{port}"),
        &format!("--advertise-client-urls={own}"),
    ]);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://other.test:{port}"));
    browser.shows("ETCD_CORS");
    browser.open(&own);
    browser.shows("The cluster has a single member");
    // A form names its origin only if the page's referrer policy lets it.
    browser.evaluate(
        "const form = document.body.appendChild(document.createElement('form'));
        Object.assign(form, { method: 'post', action: '/v3/maintenance/status' }).submit()",
    );
    browser.shows("dbSize");
    drop(member);
}
