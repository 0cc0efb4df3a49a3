//! Input that `etcdctl` rejects itself, and input that it leaves to the server.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use etcd_harness::Member;

/// Expects the error, or success if that is empty.
fn etcdctl(member: &Member, line: &[u8], input: &[u8], error: &str) {
    let output = member
        .etcdctl()
        .args(line.split(|byte| *byte == b' ').map(OsStr::from_bytes))
        .stdin(etcd_harness::input(input))
        .output()
        .expect("etcdctl");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() == error.is_empty() && text.contains(error),
        "{}: {output:?}",
        line.escape_ascii()
    );
}

#[test]
fn only_new_passwords_must_be_utf8() {
    let member = Member::start(&["--bcrypt-cost=4"]);
    let run = |line: &[u8], error: &str| etcdctl(&member, line, b"p\xe4\np\xe4\n", error);
    // That input, as the data of earlier releases stores it.
    run("user add root:p\u{fffd}".as_bytes(), "");
    run(b"user add u:p\xe4", "invalid UTF-8");
    run(b"user add u --new-user-password=p\xe4", "invalid UTF-8");
    run(b"user add u --interactive=false", "invalid UTF-8");
    run(b"user passwd root", "invalid UTF-8");
    run(b"auth enable", "");
    run(b"--user=root:p\xe4 user list", "");
    run(b"--user=root user list", "");
}

#[test]
fn adding_a_member_again_fails_with_the_error_of_the_server() {
    let member = Member::start(&[]);
    let line = format!("member add m --peer-urls=http://{}", member.peer_endpoint);
    etcdctl(&member, line.as_bytes(), b"", "Peer URLs already exists");
}

/// Runs a script in an empty directory. `save` saves a snapshot, through the command in `$wrapper`
/// if that is set.
fn with_save(member: &Member, script: &str) {
    let directory = tempfile::tempdir().expect("directory");
    let save = r#"save() { $wrapper "$0" --dial-timeout=60s snapshot save "$@"; }"#;
    let output = Command::new("sh")
        .args(["-exc", &format!("{save}\n{script}")])
        .arg(env!("CARGO_BIN_EXE_etcdctl"))
        .env("ETCDCTL_ENDPOINTS", &member.endpoint)
        .current_dir(&directory)
        .output()
        .expect("sh");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_snapshot_is_not_mixed_with_the_log() {
    let script = "save /dev/stdout >file 2>&1 && exit 1
        grep 'receives the log' file
        save /dev/stdout 2>&1 | grep 'receives the log'
        save /dev/stderr 2>&1 >/dev/null | grep 'receives the log'
        save /dev/stdout >/dev/null 2>&1";
    with_save(&Member::start(&[]), script);
}

#[test]
fn a_descriptor_keeps_its_content_until_a_snapshot_arrives() {
    let script = "seq 200000 >file
        save /dev/fd/3 --command-timeout=1ns 3>>file && exit 1
        grep -x 200000 file
        save /dev/fd/3 3>>file
        ! grep -x 200000 file";
    with_save(&Member::start(&[]), script);
}

#[test]
fn a_snapshot_is_saved_beside_an_unwritable_part_in_a_write_only_directory() {
    let script = r#"[ "$(id -u)" != 0 ] || wrapper='setpriv --inh-caps=-all --bounding-set=-all'
        echo other >db.part
        chmod 400 db.part
        chmod 300 .
        save db
        chmod 700 .
        grep other db.part
        [ "$(echo *)" = 'db db.part' ]"#;
    with_save(&Member::start(&[]), script);
}

#[test]
fn root_uses_an_archive_without_privileges_on_its_files() {
    if !nix::unistd::geteuid().is_root() {
        return crate::skip::skip("an archive as with root_squash", "run as root");
    }
    let script = r#"dropped=-dac_override,-dac_read_search,-chown,-fowner
        squashed="setpriv --inh-caps=$dropped --bounding-set=$dropped"
        chmod 755 .
        install -d -o 2379 -g 2379 -m 700 export
        $squashed ls export && exit 1
        $squashed "$0" --dial-timeout=60s snapshot archive --once "$PWD/export"
        [ -z "$(find export ! -uid 2379)" ]
        $squashed "${0%ctl}utl" snapshot restore --from="$PWD/export" --data-dir=restored
        [ "$(stat -c %u restored/member)" = 0 ]"#;
    with_save(&Member::start(&[]), script);
}
