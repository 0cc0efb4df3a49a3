//! The console writes only what its user has typed, only when told to, and loses no text.

use etcd_harness::Member;
use serde_json::json;

use super::{JSON_LINE, put, stored, visit};
use crate::browser::Browser;

/// Replaces a part of the editor's text, as typed.
fn replace(browser: &mut Browser, old: &str, new: &str) {
    browser.until("document.querySelector('textarea')");
    browser.evaluate(&format!(
        "{{ const field = document.querySelector('textarea'), at = field.value.indexOf({});
            if (at < 0) throw new Error(field.value);
            field.focus(); field.setSelectionRange(at, at + {}); }}",
        json!(old),
        old.len()
    ));
    browser.type_text(new);
}

/// Opens a key that has this value, and changes a part of it without saving.
fn edit(member: &Member, value: &str, old: &str, new: &str) -> Option<Browser> {
    put(member, b"k", value.as_bytes());
    let mut browser = visit(member, "keys/k")?;
    browser.click("Edit");
    replace(&mut browser, old, new);
    Some(browser)
}

fn save(browser: &mut Browser) {
    browser.click("Save");
    browser.shows("Written at revision");
}

#[test]
fn an_edit_changes_no_other_byte() {
    let member = Member::start(&[]);
    let Some(mut browser) = visit(&member, "keys") else {
        return;
    };
    for (at, (value, old, new)) in [
        ("on\r\nkeep\non\nend\n", "on", "off"),
        (r#"{"a":1,"b":{"c":2}}"#, "1", "${X}"),
        (r#"{"a":1,"b":2}"#, ",", ", "),
        ("\u{feff}a\r\n\0unix\nmac\rb", "b", "c"),
    ]
    .into_iter()
    .enumerate()
    {
        let key = format!("k{at}");
        put(&member, key.as_bytes(), value.as_bytes());
        browser.evaluate(&format!("location.hash = '#keys/{key}'"));
        browser.shows(&format!("at revision {} ·", 2 + 2 * at));
        browser.click("Edit");
        replace(&mut browser, old, new);
        browser.until("document.querySelector('.difference .more')");
        save(&mut browser);
        assert_eq!(stored(&member, &key), value.replacen(old, new, 1));
        // The history shows the same difference.
        browser.click("Changes");
        browser.until("document.querySelector('.difference .more mark')");
    }
    browser.finish();
}

#[test]
fn json_is_formatted_only_on_request() {
    let member = Member::start(&[]);
    let Some(mut browser) = edit(&member, JSON_LINE, "1", "5") else {
        return;
    };
    let is_checked = "[...document.querySelectorAll('textarea, input')].some(it => it.spellcheck)";
    assert_eq!(browser.evaluate(is_checked), false);
    browser.click("Indent JSON");
    browser.shows("+   \"a\": 5,");
    save(&mut browser);
    assert_eq!(stored(&member, "k"), "{\n  \"a\": 5,\n  \"b\": 2\n}");
    browser.finish();
}

#[test]
fn a_merge_keeps_the_bytes_of_the_other_client() {
    let member = Member::start(&[]);
    let Some(mut browser) = edit(&member, JSON_LINE, "1", "5") else {
        return;
    };
    put(&member, b"k", b"{\"a\":1,\"b\":3}\r\n");
    browser.click("Merge changes");
    save(&mut browser);
    assert_eq!(stored(&member, "k"), "{\"a\":5,\"b\":3}\r\n");
    browser.finish();
}

/// Each side changes, adds and removes lines of its own, or only their ends. The model knows the
/// merged value without a diff.
const RANDOM_EDITS: &str = r"import('./text.js').then(async ({ changedLines, fromField, merged, toField }) => {
    const { toBytes } = await import('./ui.js'), field = document.createElement('textarea'), counts = { merged: 0, refused: 0 };
    const typed = plain => { field.value = toField(toBytes(plain)); return field.value; };
    for (let seed = 1; seed <= 2000; seed++) {
        let state = seed, names = 0;
        const below = n => (state = Math.imul(state, 1103515245) + 12345 >>> 0, (state >>> 8) % n), pick = list => list[below(list.length)];
        const line = () => `${pick(['', ' ', '\t', 'é ', '\0 ', '\ufeff '])}w${names++}${pick(['\n', '\n', '\r\n', '\r', ' \n'])}`;
        const sides = Array.from({ length: 1 + below(12) }, () => {
            const base = line(), changed = pick([line(), '', base + line(), base.replace(/\r?\n$/, '\r\r\n')]), owner = below(6);
            return [owner === 0 ? changed : base, base, owner === 1 ? changed : base, owner < 2 ? changed : base];
        });
        const last = pick(['', 'end']), [mine, base, theirs, expected] = [0, 1, 2, 3].map(side => sides.map(it => it[side]).join('') + last);
        if (fromField(typed(mine)) !== toBytes(mine)) return `seed ${seed}: the field has changed ${JSON.stringify(mine)}`;
        const hunks = changedLines(base, mine), shown = side => hunks.flatMap(it => [...it.same, ...it[side]]).join('');
        if (shown('from') !== base || shown('to') !== mine) return `seed ${seed}: a wrong diff`;
        const result = merged([mine, base, theirs].map(typed));
        counts[result === null ? 'refused' : 'merged']++;
        if (result !== null && fromField(result) !== toBytes(expected)) return `seed ${seed}: ${JSON.stringify([mine, base, theirs, result])}`;
        // One side changes a record, and the other removes, adds or moves similar ones.
        const gap = pick([',', '\n']), place = below(3), one = below(3), all = [0, 1, 2], others = pick([[1, 2], [0, 2], [1, 2, 3], [2, 1, 0], [3, 0, 1, 2], [0, 1, 2, 3]]);
        const record = (name, state) => [`on:${state}`, 'size:1'].toSpliced(place, 0, `name:n${name}`).join(gap) + gap;
        const list = (names, changed) => names.map(name => record(name, name === changed ? 'no' : 'yes')).join('');
        for (const texts of [[list(all, one), list(all), list(others)], [list(others), list(all), list(all, one)]]) {
            const both = merged(texts);
            if (both !== null && (both !== list(others, one) || !others.includes(one))) return `seed ${seed}: ${JSON.stringify([...texts, both])}`;
        }
        if (merged([base + ' a', base + ' b', base + ' c'].map(typed)) !== null) return `seed ${seed}: a conflict was merged`;
    }
    if (merged(['{a:1,b:5}', '{a:1,b:2}', '{b:1,c:2}']) !== null) return 'a value has moved to another name';
    return counts.merged > 1400 && counts.refused > 0 || JSON.stringify(counts);
})";

#[test]
fn random_edits_and_merges_keep_every_byte_that_neither_side_changed() {
    let member = Member::start(&[]);
    let Some(mut browser) = visit(&member, "keys") else {
        return;
    };
    assert_eq!(browser.evaluate(RANDOM_EDITS), true);
    browser.finish();
}

#[test]
fn a_long_value_has_a_diff_and_shows_the_other_value() {
    let member = Member::start(&[]);
    let value: String = (0..20_000).map(|at| format!("line {at}\n")).collect();
    let Some(mut browser) = edit(&member, &value, "line 7\n", "mine\n") else {
        return;
    };
    browser.shows("+ mine");
    let theirs = value.replace("line 19000\n", "theirs\n");
    put(&member, b"k", theirs.as_bytes());
    browser.shows("− theirs");
    browser.click("Merge changes");
    save(&mut browser);
    assert!(stored(&member, "k") == theirs.replace("line 7\n", "mine\n"));
    browser.finish();
}

#[test]
fn only_overwrite_replaces_another_value_and_only_the_one_that_was_shown() {
    let mut member = Member::start(&[]);
    let Some(mut browser) = edit(&member, "old", "old", "mine") else {
        return;
    };
    member.terminate();
    browser.click("Save");
    browser.shows("systemctl status etcd");
    member.restart();
    put(&member, b"k", b"theirs");
    browser.shows("− theirs");
    // Neither a command that is copied nor the shortcut saves.
    browser.evaluate("document.querySelectorAll('.editor .copy').forEach(it => it.click())");
    browser.evaluate("document.querySelector('textarea').focus()");
    browser.press_enter(true);
    put(&member, b"k", b"later");
    browser.shows("It has changed again.");
    browser.evaluate("document.querySelector('.conflict .danger').click()");
    browser.click("Compare with the latest");
    browser.shows("− later");
    assert_eq!(browser.requests("txn"), 1);
    assert_eq!(stored(&member, "k"), "later");
    browser.click("Overwrite");
    browser.shows("Written at revision");
    assert_eq!(stored(&member, "k"), "mine");

    browser.click("New key");
    browser.fill("[name=key]", "unfinished");
    browser.press_enter(false);
    browser.fill("textarea", "text");
    assert_eq!(browser.requests("txn"), 2);
    browser.finish();
}

#[test]
fn a_deletion_spares_a_newer_value_and_a_failed_one_is_no_success() {
    let member = Member::start(&[]);
    put(&member, b"k", b"old");
    let Some(mut browser) = visit(&member, "keys/k") else {
        return;
    };
    browser.click("Delete");
    put(&member, b"k", b"new");
    browser.until("document.querySelector('pre')?.innerText === 'new'");
    browser.click("Delete");
    browser.shows("Another client changed this key");
    assert_eq!(stored(&member, "k"), "new");

    // The other client's deletion is not taken for the user's own.
    browser.evaluate("location.reload()");
    browser.until("document.querySelector('.sure') && !document.querySelector('.failure')");
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.disturb("history", "delay");
    member.ctl_ok(&["del", "k"]);
    put(&member, b"k", b"again");
    browser.click("Delete");
    browser.disturb("history", "");
    browser.shows("Another client changed this key");

    browser.disturb("txn", "refuse");
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.shows("too many requests");
    let has_tick = "!!document.querySelector('.key .icon.ok')";
    assert_eq!(browser.evaluate(has_tick), false);
    browser.finish();
}

#[test]
fn a_late_response_is_shown_as_awaited_and_not_as_a_conflict() {
    let member = Member::start(&[]);
    let Some(mut browser) = edit(&member, "old", "old", "mine") else {
        return;
    };
    browser.disturb("txn", "delay");
    browser.shows("+ mine");
    let histories = browser.requests("history");
    browser
        .evaluate("{ const it = document.querySelector('.editor .main'); it.click(); it.click() }");
    browser.shows("Saving …");
    browser.until(&format!("network.sent.history > {histories} + 1"));
    browser.never_shows("Another client");
    browser.disturb("txn", "");
    browser.shows("Written at revision 3.");

    browser.disturb("txn", "delay");
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser
        .evaluate("{ const it = document.querySelector('.sure .danger'); it.click(); it.click() }");
    browser.shows("at revision 4");
    browser.disturb("txn", "");
    browser.shows("The key is deleted.");
    assert_eq!(browser.requests("txn"), 2);
    browser.finish();
}

#[test]
fn the_page_finds_out_what_became_of_a_write_without_a_response() {
    let member = Member::start(&[]);
    let Some(mut browser) = edit(&member, "old", "old", "mine") else {
        return;
    };
    browser.disturb("txn", "lose the response");
    save(&mut browser);
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.shows("The key is deleted.");
    browser.click("New key");
    browser.fill("[name=key]", "k");
    browser.fill("textarea", "again");
    browser.click("Create key");
    browser.until("document.querySelector('pre')?.innerText === 'again'");

    // The request arrives after the user has typed on.
    browser.disturb("txn", "lose the request");
    browser.click("Edit");
    browser.fill("textarea", "first");
    browser.click("Save");
    browser.shows("has not taken effect so far");
    browser.fill("textarea", "second");
    put(&member, b"k", b"first");
    browser.shows("− first");
    browser.never_shows("Another client");
    // This time, it is overtaken.
    browser.click("Save");
    browser.shows("has not taken effect so far");
    put(&member, b"k", b"theirs");
    browser.shows("Another client changed this key");
    assert_eq!(browser.requests("txn"), 5);
    browser.finish();
}

#[test]
fn a_write_that_the_browser_has_repeated_is_no_conflict() {
    let member = Member::start(&[]);
    let Some(mut browser) = edit(&member, "old", "old", "mine") else {
        return;
    };
    browser.disturb("txn", "repeat");
    save(&mut browser);
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.shows("The key is deleted.");
    browser.click("New key");
    browser.fill("[name=key]", "café");
    browser.fill("textarea", "new");
    browser.click("Create key");
    browser.until("document.querySelector('pre')?.innerText === 'new'");
    assert_eq!(browser.evaluate("location.hash"), "#keys/caf%C3%A9");
    browser.finish();
}

#[test]
fn a_lost_request_to_create_an_existing_key_is_a_conflict() {
    let member = Member::start(&[]);
    put(&member, b"k", b"old");
    let Some(mut browser) = visit(&member, "keys/k") else {
        return;
    };
    browser.shows("Edit");
    browser.disturb("txn", "lose the request");
    browser.click("New key");
    browser.fill("[name=key]", "k");
    browser.fill("textarea", "new");
    browser.click("Create key");
    browser.shows("already exists.");
    browser.finish();
}

#[test]
fn leaving_a_write_without_an_outcome_needs_a_question() {
    let member = Member::start(&[]);
    put(&member, b"k", b"old");
    let Some(mut browser) = visit(&member, "keys/k") else {
        return;
    };
    browser.disturb("txn", "lose the request");
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.shows("but it still may");
    browser.click("Space");
    browser.await_questions(1);
    member.ctl_ok(&["del", "k"]);
    browser.shows("The key is deleted.");
    browser.click("Space");
    // The history of the key still takes space.
    browser.shows("Largest keys, with their history");
    browser.await_questions(1);
    browser.finish();
}

#[test]
fn typed_text_is_not_lost_without_a_question() {
    let member = Member::start(&[]);
    put(&member, b"other", b"v");
    let Some(mut browser) = edit(&member, "old", "old", "draft") else {
        return;
    };
    browser.shows("+ draft");
    for (at, target) in ["Space", "other", "New key", "Cancel"].iter().enumerate() {
        browser.click(target);
        browser.await_questions(at + 1);
        browser.until(
            "location.hash === '#keys/k' && document.querySelector('textarea').value === 'draft'",
        );
    }
    let leaves = "dispatchEvent(new Event('beforeunload', { cancelable: true }))";
    assert_eq!(browser.evaluate(leaves), false);
    browser.accepts = true;
    browser.click("New key");
    browser.fill("[name=key]", "new");
    browser.fill("textarea", "text");
    browser.accepts = false;
    browser.click("Space");
    browser.await_questions(6);
    browser.click("Create key");
    browser.until("document.querySelector('pre')?.innerText === 'text'");
    browser.click("Space");
    browser.shows("Largest keys");
    browser.await_questions(6);
    browser.finish();
}

#[test]
fn a_value_that_is_too_large_is_refused_in_plain_words() {
    let member = Member::start(&["--max-request-bytes=10000"]);
    let Some(mut browser) = edit(&member, "old", "old", "new") else {
        return;
    };
    // Beyond the limits of a request, of a gRPC message and of JSON text.
    for bytes in [20_000, 600_000, 2_000_000] {
        browser.evaluate(&format!(
            "{{ const it = document.querySelector('textarea'); it.value = '{bytes}\\n'.padEnd({bytes}, 'x');
                it.dispatchEvent(new Event('input')); }}"
        ));
        browser.shows(&format!("+ {bytes}\n"));
        browser.disturb("txn", "delay");
        browser.click("Save");
        browser.shows("Saving …");
        browser.disturb("txn", "");
        browser.shows("The value is too large for this cluster.");
    }
    browser.finish();
}

#[test]
fn a_deleted_key_has_a_history_and_can_be_brought_back() {
    let member = Member::start(&[]);
    put(&member, b"k", b"first");
    put(&member, b"k", b"\xff\0binary");
    let Some(mut browser) = visit(&member, "keys/k") else {
        return;
    };
    browser.click("Delete");
    browser.shows("Delete this key?");
    browser.click("Delete");
    browser.shows("The key is deleted.");
    browser.evaluate("location.reload()");
    browser.until("document.querySelector('.deleted') && !document.querySelector('.said')");
    browser.until("document.querySelectorAll('.versions li').length === 3");
    browser.shows("ff 00 62");
    browser.picture("deleted");
    browser.click("Restore this value");
    save(&mut browser);
    let restored = member.ctl_ok(&["get", "--print-value-only", "--hex", "k"]);
    assert_eq!(restored.trim(), r"\xff\x00\x62\x69\x6e\x61\x72\x79");

    let lease = super::grant(&member);
    for key in ["leased", "/registry/pods/a/b"] {
        member.ctl_ok(&["put", "--lease", &lease, key, "v"]);
    }
    member.ctl_ok(&["lease", "revoke", &lease]);
    browser.evaluate("location.hash = '#keys/leased'");
    browser.shows("because its lease ended");
    browser.click("Restore this value");
    browser.shows("The restored key has none");
    browser.evaluate("location.hash = '#keys/' + encodeURIComponent('/registry/pods/a/b')");
    browser.shows("etcdctl restore --undelete=/registry/pods/a/b");
    browser.finish();
}
