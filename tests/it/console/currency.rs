//! What the console shows is true, or says how old it is.

use etcd_harness::Member;

use super::{grant, put, visit};

const ROWS: &str = "document.querySelectorAll('[role=treeitem]').length";

#[test]
fn a_lease_is_labelled_by_all_its_keys_and_lists_them() {
    let member = Member::start(&[]);
    let lease = grant(&member);
    let puts = (0..120).map(|at| {
        let prefix = if at < 20 { "cache" } else { "orders" };
        format!("put --lease={lease} /{prefix}/{at:03} v\n")
    });
    let lines = format!("\n{}\n\n", puts.collect::<String>());
    let mut txn = member.etcdctl();
    txn.arg("txn").stdin(etcd_harness::input(lines.as_bytes()));
    assert!(txn.output().expect("etcdctl").status.success());
    let Some(mut browser) = visit(&member, "leases") else {
        return;
    };
    browser.shows("120");
    browser.never_shows("/cache/");
    browser.pictures("leases");
    browser.evaluate("location.hash = '#keys/' + encodeURIComponent('/orders/119')");
    browser.click("its lease");
    browser.shows(&lease);
    browser.until("document.querySelectorAll('.leases li').length === 120");
    browser.picture("lease");
    member.ctl_ok(&["lease", "revoke", &lease]);
    browser.shows("This lease has expired, was revoked");
    browser.finish();
}

#[test]
fn leases_and_keys_that_are_gone_leave_the_page() {
    let member = Member::start(&[]);
    let lease = grant(&member);
    member.ctl_ok(&["put", "--lease", &lease, "leased", "v"]);
    for key in ["mine", "theirs", "stays"] {
        put(&member, key.as_bytes(), b"v");
    }
    let Some(mut browser) = visit(&member, "leases") else {
        return;
    };
    browser.shows("leased");
    member.ctl_ok(&["lease", "revoke", &lease]);
    browser.shows("No leases.");
    browser.click("Keys");
    browser.click("mine");
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.until(&format!("{ROWS} === 2"));
    member.ctl_ok(&["del", "theirs"]);
    browser.until(&format!("{ROWS} === 1"));

    // What cannot be renewed shows its age, and a failed search has no result.
    browser.disturb("level", "refuse");
    browser.until("/As of .*too many requests/.test(document.querySelector('.finder').innerText)");
    browser.disturb("search", "refuse");
    browser.fill("#search", "stays");
    browser.until("document.querySelector('.finder .failure')");
    browser.never_shows("0 found");
    browser.finish();
}

#[test]
fn a_lost_quorum_is_no_empty_list() {
    let mut members = Member::cluster(3, &[]);
    grant(&members[0]);
    let Some(mut browser) = visit(&members[0], "keys") else {
        return;
    };
    members[1].kill();
    members[2].kill();
    browser.shows("No leader");
    browser.click("Leases");
    browser.until("document.querySelector('.leases .failure')?.innerText.includes('no quorum')");
    browser.click("Keys");
    browser.shows("What it shows may be outdated");
    browser.finish();
}

#[test]
fn the_tree_shows_each_row_once_and_always_the_open_key() {
    let member = Member::start(&[]);
    for at in 0..320 {
        put(&member, format!("/a/{at:03}").as_bytes(), b"v");
    }
    let Some(mut browser) = visit(&member, "keys/%2Fa%2F310") else {
        return;
    };
    browser.until("document.querySelector('[aria-selected=true] .name')?.title === '/a/310'");
    browser.disturb("level", "delay");
    browser.evaluate("{ const it = document.querySelector('.note'); it.click(); it.click() }");
    browser.disturb("level", "");
    browser.shows("Show more (120 keys remaining)");
    // The level, the button and the open key.
    assert_eq!(browser.evaluate(ROWS), 203);
    browser.finish();
}

#[test]
fn enter_opens_the_first_match_of_a_search() {
    let member = Member::start(&[]);
    put(&member, b"/a/needle", b"found");
    let Some(mut browser) = visit(&member, "keys") else {
        return;
    };
    browser.fill("#search", "eedl");
    browser.press_enter(false);
    browser.until("document.querySelector('pre')?.innerText === 'found'");
    browser.fill("#search", "none");
    browser.press_enter(false);
    browser.shows("Key not found.");
    browser.finish();
}

#[test]
fn a_key_is_reached_by_its_name_among_too_many_matches() {
    let member = Member::start(&["--unsafe-no-fsync"]);
    for at in 0..450 {
        put(&member, format!("/app/{at}").as_bytes(), b"v");
    }
    let Some(mut browser) = visit(&member, "keys") else {
        return;
    };
    browser.fill("#search", "/app");
    browser.shows("There may be more matches.");
    browser.click("Open the key with this name");
    browser.shows("Key not found.");
    browser.finish();
}
