//! The console in a real browser.

mod currency;
mod editing;
mod logins;

use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_harness::{Member, until};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::json;

use crate::browser::Browser;
use crate::http;

const JSON_LINE: &str = r#"{"a":1,"b":2}"#;
const MARKUP: &str = "/config/shop/<img src=x onerror=document.title='bad'>";

/// A function from the text of a button to its computed style.
const STYLE_OF_BUTTON: &str = "(text => getComputedStyle(
    [...document.querySelectorAll('button')].find(it => it.innerText.trim() === text)))";

/// A function from a computed style to its WCAG contrast ratio.
const CONTRAST: &str = "(({ color, backgroundColor }) => {
    const linear = c => c <= .04045 ? c / 12.92 : ((c + .055) / 1.055) ** 2.4;
    const [one, other] = [color, backgroundColor].map(rgb => {
        const [r, g, b] = rgb.match(/[0-9]+/g).map(c => linear(c / 255));
        return .2126 * r + .7152 * g + .0722 * b + .05;
    });
    return Math.max(one / other, other / one);
})";

/// The elements whose accessible name or description contains a JavaScript value by accident.
const STRAY_VALUES: &str = "[...document.querySelectorAll('[title], [aria-label]')]
    .filter(it => /false|undefined|null|NaN/.test(it.title + (it.ariaLabel ?? ''))).map(it => it.outerHTML)";

/// Puts a key. There are too many for a process each.
fn put(member: &Member, key: &[u8], value: &[u8]) {
    let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
    let put = json!({ "key": key, "value": value }).to_string();
    let request = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{put}",
        put.len()
    );
    let (head, body) = http::exchange(&member.endpoint, &request);
    assert_eq!(head[0], "HTTP/1.1 200 OK", "{body}");
}

fn stored(member: &Member, key: &str) -> String {
    let mut value = member.ctl_ok(&["get", "--print-value-only", key]);
    value.pop();
    value
}

/// Returns the ID of a new lease.
fn grant(member: &Member) -> String {
    let granted = member.ctl_ok(&["lease", "grant", "600"]);
    granted.split(' ').nth(1).expect("ID").to_owned()
}

/// Opens a page in a new browser.
fn visit(member: &Member, page: &str) -> Option<Browser> {
    let mut browser = Browser::start()?;
    browser.open(&format!("http://{}/console/#{page}", member.endpoint));
    Some(browser)
}

fn log_in(browser: &mut Browser, name: &str, password: &str) {
    browser.fill("[name=name]", name);
    browser.fill("[name=password]", password);
    browser.click("Log in");
}

fn fill(member: &Member) {
    let limits = |items| format!("{{\n  \"cart_items\": {items},\n  \"order_total\": 5000\n}}");
    for (key, value) in [
        ("/config/billing/currency", "EUR"),
        ("/config/shop/limits.json", &limits(30)),
        ("/config/shop/limits.json", &limits(40)),
        ("/config/shop/banner.txt", "Summer sale"),
        (MARKUP, "a name made of markup"),
        ("/service/orders/status", "1"),
    ] {
        put(member, key.as_bytes(), value.as_bytes());
    }
    // A name and a value of bytes that are no text.
    put(member, b"/config/shop/\xff\0raw", b"\0\x01\x02\xfe");
    for number in 0..120 {
        let event = format!("/registry/events/ci/{number:04}");
        put(member, event.as_bytes(), &[b'x'; 2000]);
    }
}

#[test]
fn a_visitor_finds_reads_and_changes_keys() {
    let member = Member::start(&[]);
    fill(&member);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    // A browser that opens the address is redirected to the console.
    browser.open(&format!("http://{}/", member.endpoint));
    browser.shows("The cluster has a single member and no fault tolerance.");
    let listed = member.ctl_ok(&["member", "list", "-w", "json"]);
    let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON");
    let cluster = listed["header"]["cluster_id"].as_u64().expect("cluster ID");
    browser.until(&format!(
        "document.title.endsWith('Cluster – default – etcd cluster {cluster:x}')"
    ));
    browser.until(&format!(
        "document.querySelector('header').innerText.includes('cluster {cluster:x}, member default')"
    ));
    browser.until(
        "document.querySelector('.plot')?.ariaLabel === 'Requests over the last 10 minutes'",
    );
    browser.pictures("cluster");

    browser.click("Keys");
    browser.click("/config/");
    browser.click("shop/");
    browser.shows("<img src=x onerror=document.title='bad'>");
    browser.shows(r"\xff\x00raw");
    browser.click(r"\xff\x00raw");
    browser.shows("00 01 02 fe");
    browser.until(
        "document.querySelector('[role=treeitem]').ariaLabel.startsWith('/config/, 5 keys, ')",
    );
    browser.until(
        "document.querySelector('[role=treeitem][aria-label^=\"banner.txt, \"][aria-label$=B]')",
    );
    browser.until(
        "document.querySelector('.versions button')?.textContent.startsWith('Current, revision ')",
    );
    assert_eq!(browser.evaluate(STRAY_VALUES), json!([]));
    browser.click("<img");
    browser.shows("a name made of markup");
    browser.click("/registry/");
    browser.click("events/");
    browser.click("ci/");
    browser.click("Show more (20 keys remaining)");
    browser.shows("0119");

    browser.fill("#search", "imits");
    browser.shows("1 found");
    browser.click("/config/shop/limits.json");
    browser.shows("\"cart_items\": 40");
    browser.pictures("keys");

    // Another client writes first, on another line.
    browser.click("Edit");
    browser.fill(
        "textarea",
        "{\n  \"cart_items\": 40,\n  \"order_total\": 6000\n}",
    );
    browser.shows("+   \"order_total\": 6000");
    let theirs = "{\n  \"cart_items\": 80,\n  \"order_total\": 5000\n}";
    member.ctl_ok(&["put", "/config/shop/limits.json", theirs]);
    browser.shows("Another client changed this key");
    browser.picture("conflict");
    browser.click("Merge changes");
    browser.click("Save");
    browser.shows("Written at revision");
    let written = member.ctl_ok(&["get", "--print-value-only", "/config/shop/limits.json"]);
    assert!(
        written.contains("80") && written.contains("6000"),
        "{written}"
    );

    // The history has all of it, and any value can be written again.
    browser.until("document.querySelectorAll('.versions li').length === 4");
    browser.evaluate("document.querySelectorAll('.versions button')[2].click()");
    browser.shows("Older value");
    browser.shows("+   \"cart_items\": 40");
    browser.click("Restore this value");
    browser.click("Save");
    browser.until("document.querySelectorAll('.versions li').length === 5");

    // What changes elsewhere is seen at once.
    browser.evaluate("location.hash = '#keys/' + encodeURIComponent('/service/orders/status')");
    browser.until("document.querySelector('pre')?.innerText === '1'");
    member.ctl_ok(&["put", "/service/orders/status", "2"]);
    browser.until("document.querySelector('pre')?.innerText === '2'");
    for scheme in ["dark", "light"] {
        browser.looks(1280, 900, scheme);
        browser.until(&format!(
            "{STYLE_OF_BUTTON}('Delete').color !== {STYLE_OF_BUTTON}('Edit').color"
        ));
        browser.until(&format!("{CONTRAST}({STYLE_OF_BUTTON}('Delete')) >= 4.5"));
    }
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.until("document.activeElement.innerText === 'Cancel'");
    for scheme in ["dark", "light"] {
        browser.looks(1280, 900, scheme);
        browser.until(&format!("{STYLE_OF_BUTTON}('Delete').backgroundColor !== {STYLE_OF_BUTTON}('Cancel').backgroundColor"));
        browser.until(&format!("{CONTRAST}({STYLE_OF_BUTTON}('Delete')) >= 4.5"));
    }
    browser.evaluate("document.querySelector('button.danger').click()");
    browser.shows("The key is deleted.");
    assert_eq!(member.ctl_ok(&["get", "/service/orders/status"]), "");

    // A new key starts with the prefix of the open one, and never overwrites another.
    browser.click("New key");
    browser.until("document.querySelector('[name=key]')?.value === '/service/orders/'");
    browser.fill("[name=key]", "/config/billing/currency");
    browser.fill("textarea", "CHF");
    browser.click("Create key");
    browser.shows("already exists.");
    browser.picture("new-key");
    browser.fill("[name=key]", "/new/currency");
    browser.click("Create key");
    browser.until("document.querySelector('pre')?.innerText === 'CHF'");
    browser
        .until("document.querySelector('[aria-selected=true] .name')?.title === '/new/currency'");
    for (key, value) in [
        ("/config/billing/currency", "EUR\n"),
        ("/new/currency", "CHF\n"),
    ] {
        assert_eq!(member.ctl_ok(&["get", "--print-value-only", key]), value);
    }

    member.ctl_ok(&["quota", "set", "/registry/", "--keys=125", "--bytes=1MB"]);
    browser.click("Space");
    browser.shows("is under /registry/events/ci/");
    browser.shows("Largest keys");
    browser.shows("120 of 125");
    browser.pictures("space");
    browser.click("Clients");
    browser.shows("anonymous");
    browser.shows("Most expensive requests");
    browser.pictures("clients");
    browser.click("Leases");
    browser.shows("No leases.");
    let lease = &*grant(&member);
    member.ctl_ok(&["put", "--lease", lease, "/service/orders/leader", "a"]);
    browser.click("Users");
    browser.shows("Authentication is disabled");
    browser.click("Leases");
    browser.click("/service/orders/leader");
    browser.shows(lease);
    // The command to copy has no word that a shell would run.
    put(
        &member,
        b"pod",
        b"k8s\0\x0a\x05\x12\x03Pod\x12\x07\x0a\x05\x0a\x03a;b",
    );
    browser.evaluate("location.hash = '#keys/pod'");
    browser.shows("kubectl get pod 'a;b' -o yaml");
    put(
        &member,
        b"dash",
        b"k8s\0\x0a\x05\x12\x03Pod\x12\x07\x0a\x05\x0a\x03-sx",
    );
    browser.evaluate("location.hash = '#keys/dash'");
    browser.shows("kubectl get -o yaml -- pod -sx");
    member.ctl_ok(&["del", "dash"]);
    // Keys that share no prefix, and a value that only looks like a Kubernetes object.
    member.ctl_ok(&["put", "--lease", lease, "other", "a"]);
    put(&member, b"broken", b"k8s\0\xff");
    browser.evaluate("location.hash = '#keys/broken'");
    browser.shows("6b 38 73 00");
    put(&member, b"long", &vec![0xff; 65_538]);
    browser.evaluate("location.hash = '#keys/long'");
    browser.shows("Truncated: 2 more bytes.");
    // Indented, this value would exceed the maximum length of a string.
    let deep = "[".repeat(30_000) + &"]".repeat(30_000);
    put(&member, b"deep", deep.as_bytes());
    browser.evaluate("location.hash = '#keys/deep'");
    browser.shows("[[[]]]");
    // JSON that is too deep to indent is still validated.
    browser.click("Edit");
    browser.fill("textarea", "[");
    browser.shows("The value is no longer valid JSON.");
    // A write reports its own revision, even if another client deletes the key at once.
    let revisions_later = browser.evaluate(
        "import('./api.js').then(async api => {
            const real = fetch;
            let deletion;
            window.fetch = async (url, options) => {
                const response = await real(url, options);
                if (url.endsWith('/txn')) {
                    const body = JSON.stringify({ key: btoa('brief') });
                    deletion = await (await real('/v3/kv/deleterange', { method: 'POST', body })).json();
                }
                return response;
            };
            const revision = await api.change('brief', 'a', api.ABSENT);
            window.fetch = real;
            return deletion.header.revision - revision;
        })",
    );
    assert_eq!(revisions_later, 1);
    browser.accepts = true;
    browser.evaluate("location.hash = '#unknown/%'");
    browser.shows("The cluster has a single member");
    // A page that is opened in a background tab loads, too.
    browser
        .evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })");
    browser.click("Leases");
    browser.shows("various keys");
    browser.evaluate("delete document.hidden");
    assert_eq!(
        browser.evaluate("document.querySelector('img')"),
        json!(null)
    );
    browser.finish();
}

#[test]
fn a_visitor_sees_what_the_user_may_see() {
    let member = Member::start(&[]);
    fill(&member);
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "role add billing",
        "role grant-permission billing --prefix=true read /config/billing/",
        "user add billing:cash",
        "user grant-role billing billing",
        "quota set /config/billing/ --keys=77",
        "auth enable",
    ] {
        member.ctl(command).expect_success();
    }
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://{}/console/#keys", member.endpoint));
    browser.shows("Log in to etcd on default");
    browser.picture("login");
    log_in(&mut browser, "billing", "wrong");
    browser.shows("Invalid user name or password.");
    log_in(&mut browser, "billing", "cash");
    browser.click("/config/");
    browser.click("billing/");
    browser.click("currency");
    browser.shows("You have read-only access to this key.");
    browser.until("!document.body.innerText.includes('shop/')");
    browser.click("Space");
    browser.shows("of 77");
    for page in ["Space", "Users"] {
        browser.click(page);
        browser.shows("Permission denied for user billing.");
    }
    browser.shows("billing (password)");
    // Reloading forgets the token.
    browser.click("Log out");
    browser.shows("Log in to etcd on default");
    log_in(&mut browser, "root", "secret");
    browser.click("Users");
    browser.shows("read /config/billing/…");
    browser.fill(".ask input", "/config/billing/x");
    browser.evaluate(
        "const user = document.querySelector('.ask select'); user.value = 'billing'; \
         user.dispatchEvent(new Event('change', { bubbles: true }))",
    );
    browser.shows("can read this key (role billing)");
    browser.shows("cannot write this key");
    browser.evaluate(
        "user.value = 'root'; user.dispatchEvent(new Event('change', { bubbles: true }))",
    );
    browser.shows("can write this key (role root)");
    browser.pictures("users");
    browser.finish();
}

#[test]
fn the_first_login_keeps_unsaved_input() {
    let member = Member::start(&[]);
    let run = |command: &str| member.ctl(command).expect_success();
    for command in [
        "put diary a",
        "user add root:secret",
        "user grant-role root root",
    ] {
        run(command);
    }
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://{}/console/#keys", member.endpoint));
    browser.click("diary");
    browser.click("Edit");
    browser.fill("textarea", "unsaved");
    run("auth enable");
    browser.shows("Unsaved input is preserved.");
    browser.fill("[name=name]", "root");
    browser.fill("[name=password]", "secret");
    browser.click("Log in");
    browser.shows("root (password)");
    browser.until("document.querySelector('textarea')?.value === 'unsaved'");
    browser.finish();
}

/// Writes the certificates of an authority, a server and the user `alice`.
fn write_certificates(directory: &Path) {
    let write =
        |name: &str, text: String| std::fs::write(directory.join(name), text).expect("file");
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("key");
    write(
        "ca.crt",
        params.self_signed(&key).expect("certificate").pem(),
    );
    let authority = Issuer::new(params, key);
    for name in ["server", "alice"] {
        let mut params = CertificateParams::new(vec!["etcd.test".to_owned()]).expect("name");
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("key");
        let certificate = params.signed_by(&key, &authority).expect("certificate");
        write(&format!("{name}.crt"), certificate.pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
}

#[test]
fn a_lost_member_is_shown_as_down() {
    let mut members = Member::cluster(3, &[]);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://{}/console/", members[0].endpoint));
    browser.shows("1 of 3 members can fail without an outage.");
    browser.until("document.querySelectorAll('.members tbody tr').length === 3");
    members[2].kill();
    browser.shows("The cluster is available, but m2 is down");
    browser.shows("If one more member fails, the cluster loses quorum.");
    browser.shows("systemctl status etcd");
    browser.pictures("down");
    members[0].kill();
    browser.shows("m0 is unreachable. The data shown is from its last response");
    let link = format!("a[href=\"http://{}/console/\"]", members[1].endpoint);
    browser.until(&format!("document.querySelector({})", json!(link)));
    browser.picture("lost");
    browser.evaluate(&format!("document.querySelector({}).click()", json!(link)));
    browser.shows("No leader: writes are unavailable");
    browser.picture("leaderless");
    browser.finish();
}

#[test]
fn the_cluster_page_has_the_release_and_all_findings_of_doctor() {
    let member = Member::start(&[]);
    member.ctl_ok(&["quota", "set", "/a/", "--keys=1"]);
    put(&member, b"/a/1", b"1");
    let Some(mut browser) = Browser::start() else {
        return;
    };
    browser.open(&format!("http://{}/console/", member.endpoint));
    browser.shows(&format!("release {}", etcd_config::RELEASE));
    browser.shows("100 % of its quota for keys");
    browser.shows("no backup is known");
    browser.finish();
}

/// A script for the age, in seconds, that the first `<time>` within `selector` shows.
fn age_in(selector: &str) -> String {
    format!(
        "(text => parseInt(text) * (/min/.test(text) ? 60 : 1))\
         (document.querySelector('{selector} time')?.innerText)"
    )
}

#[test]
fn an_outage_is_dated_from_its_start_not_from_the_first_visit() {
    let mut members = Member::cluster(3, &[]);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    // Members check their connections once a second. Asking whether they have would itself be a
    // visit.
    std::thread::sleep(Duration::from_secs(3));
    members[1].kill();
    members[2].kill();
    until("a member that has noticed the outage", || {
        let metrics = http::get(&members[0].endpoint, "/metrics");
        let is_active =
            |it: &str| it.starts_with("etcd_network_active_peers{") && it.ends_with(" 1");
        metrics.contains("\netcd_server_has_leader 0\n") && !metrics.lines().any(is_active)
    });
    // A date that is taken from the visit falls into a later millisecond.
    let noticed = jiff::Timestamp::now().as_millisecond();
    std::thread::sleep(Duration::from_millis(10));
    let request = "POST /v3/inspection/overview HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}";
    let (_, body) = http::exchange(&members[0].endpoint, request);
    let overview: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    let states = overview["members"].as_array().expect("members").iter();
    let down = states.filter(|it| it["role"] == "down");
    let mut dates: Vec<_> = down.map(|it| &it["down_since"]).collect();
    dates.push(&overview["leaderless_since"]);
    assert_eq!(dates.len(), 3, "{body}");
    for date in dates {
        let date: i64 = date.as_str().expect(&body).parse().expect("a number");
        assert!((1..=noticed).contains(&date), "{noticed}: {body}");
    }
    browser.open(&format!("http://{}/console/", members[0].endpoint));
    browser.shows("No leader: writes are unavailable");
    for selector in [".members", ".verdict"] {
        browser.until(&format!("{} >= 1", age_in(selector)));
    }
    browser.until(
        "document.querySelector('.findings li').innerText.includes('only 1 of 3 voting members')",
    );

    // A restarted member cannot know when the outage began.
    members[1].restart();
    browser.open(&format!("http://{}/console/", members[1].endpoint));
    browser.shows("not seen since the member serving this page started");
    browser.finish();
}

#[test]
fn ages_advance_and_do_not_depend_on_the_clock_of_the_browser() {
    let member = Member::start(&[]);
    let Some(mut browser) = Browser::start() else {
        return;
    };
    put(&member, b"k", b"1");
    browser.open(&format!("http://{}/console/#keys/k", member.endpoint));
    browser.shows("at revision 2");
    browser.evaluate("const realNow = Date.now; Date.now = () => realNow() - 3600000");
    browser.until(&format!("{} >= 5", age_in(".facts")));
    browser.finish();
}

#[test]
fn only_browsers_are_redirected_to_the_console_unless_it_is_off() {
    let status = |member: &Member, path: &str, accept: &str| {
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nAccept: {accept}\r\n\r\n"
        );
        let (head, _) = http::exchange(&member.endpoint, &request);
        head[0].trim_start_matches("HTTP/1.1 ")[..3].to_owned()
    };
    let browser = "text/html,application/xhtml+xml,*/*;q=0.8";
    for (flag, led, shown) in [
        ("--enable-console=true", "307", "200"),
        ("--enable-console=false", "404", "404"),
        ("--enable-grpc-gateway=false", "404", "404"),
    ] {
        let member = Member::start(&[flag]);
        assert_eq!(status(&member, "/", browser), led, "{flag}");
        assert_eq!(status(&member, "/console/", "*/*"), shown, "{flag}");
        assert_eq!(status(&member, "/", "*/*"), "404", "{flag}");
    }
}

#[test]
fn a_large_tree_is_shown_without_reading_values() {
    let member = Member::start(&[]);
    let tree = || member.ctl_ok(&["get", "--tree"]);
    put(&member, b"/a/b/small", b"1");
    put(&member, b"/a/b/", b"named like its level");
    assert_eq!(tree().lines().count(), 3, "{}", tree());
    for number in 0..17 {
        let key = format!("/large/{number:02}");
        put(&member, key.as_bytes(), &vec![b'x'; 1_000_000]);
    }
    let drawn = tree();
    let lines: Vec<_> = drawn.lines().collect();
    assert!(lines[0].starts_with("19 keys, 17 MB"), "{drawn}");
    assert!(
        drawn.contains("├── 16  1.0 MB") || drawn.contains("└── 16  1.0 MB"),
        "{drawn}"
    );
    let metrics = http::get(&member.endpoint, "/metrics");
    let sent = "etcd_network_client_grpc_sent_bytes_total ";
    let sent = metrics.lines().find_map(|line| line.strip_prefix(sent));
    let sent: f64 = sent.expect("a counter").parse().expect("a number");
    assert!(sent < 100_000.0, "{sent}");
}

#[test]
fn a_restart_does_not_forget_when_keys_were_changed() {
    let mut member = Member::start(&[]);
    put(&member, b"k", b"1");
    put(&member, b"k", b"2");
    let times = |member: &Member| {
        let request = "POST /v3/inspection/history HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}";
        let (_, body) = http::exchange(&member.endpoint, request);
        let past: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        let versions = past["versions"].as_array().expect("versions").clone();
        let time = |version: &serde_json::Value| version["time"].as_str().map(str::to_owned);
        versions.iter().map(time).collect::<Vec<_>>()
    };
    assert!(times(&member).iter().all(Option::is_some));
    assert!(member.terminate().success());
    std::thread::sleep(Duration::from_secs(1));
    let stopped = std::time::SystemTime::now();
    member.restart();
    let stopped = stopped
        .duration_since(std::time::UNIX_EPOCH)
        .expect("a clock");
    for time in times(&member) {
        let time: u128 = time.expect("a time").parse().expect("a number");
        assert!(time < stopped.as_millis(), "{time}");
    }
}
