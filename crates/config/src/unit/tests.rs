//! Units as systemd reads them.

use super::*;

#[test]
fn an_empty_working_directory_is_the_default() {
    let mut unit = Unit::default();
    let text = "[Service]\nWorkingDirectory=/a\nWorkingDirectory=";
    unit.read(text, &Names::of("etcd.service", ""));
    assert_eq!(unit.working_directory, None);
}

fn unit_of(lines: &str) -> Unit {
    let mut unit = Unit::default();
    unit.read(
        &format!("[Service]\n{lines}"),
        &Names::of(r"a-b@c-d\x2de.service", ""),
    );
    unit
}

#[test]
fn settings_that_delete_a_directory_are_named() {
    for (lines, path, expected) in [
        ("PrivateTmp=yes", "/var/tmp/a", "PrivateTmp="),
        ("PrivateTmp=yes", "/tmpfs/a", ""),
        ("PrivateTmp=yes\nBindPaths=/srv:/tmp/a", "/tmp/a", ""),
        ("DynamicUser=yes", "/tmp/a", "DynamicUser="),
        ("User=etcd\nRemoveIPC=yes", "/dev/shm/a", "RemoveIPC="),
        ("RemoveIPC=yes", "/dev/shm/a", ""),
        ("RuntimeDirectory=b a", "/run/a/c", "RuntimeDirectory="),
        ("RuntimeDirectory=a\nRuntimeDirectory=", "/run/a", ""),
        (
            "RuntimeDirectory=a\nRuntimeDirectoryPreserve=restart",
            "/run/a",
            "RuntimeDirectory=",
        ),
        (
            "TemporaryFileSystem=/var:mode=777",
            "/var/lib/a",
            "TemporaryFileSystem=",
        ),
        (
            "TemporaryFileSystem=/var\nStateDirectory=a",
            "/var/lib/a",
            "",
        ),
    ] {
        let found = unit_of(lines).discards(Path::new(path));
        assert_eq!(found.unwrap_or_default().0, expected, "{lines}");
    }
}

#[test]
fn the_packaged_units_keep_data_anywhere() {
    for text in [PACKAGED, include_str!("../../../../systemd/etcd@.service")] {
        let mut unit = Unit::default();
        unit.read(text, &Names::of("etcd@a.service", ""));
        for path in [
            "/tmp/a",
            "/var/tmp/a",
            "/dev/shm/a",
            "/run/etcd/a",
            "/home/a",
            "/srv/a",
        ]
        .map(Path::new)
        {
            assert!(
                unit.discards(path).is_none() && unit.can_write(path) && !unit.hides(path),
                "{path:?}"
            );
        }
    }
}

#[test]
fn only_a_simple_shell_command_is_understood() {
    let variables = [("V".to_owned(), "--a  --b".to_owned())];
    for (script, expected) in [
        ("GOMAXPROCS=$(nproc) /usr/bin/etcd", Some("")),
        ("exec etcd $V --c=1", Some("--a|--b|--c=1")),
        ("ETCD_DATA_DIR=/srv/etcd etcd", None),
        ("etcd --name=$(hostname)", None),
        ("etcd $HOSTNAME", None),
        ("cd /srv; etcd", None),
    ] {
        let flags = unit_of(&format!("ExecStart=/bin/bash -c '{script}'")).flags(&variables);
        assert_eq!(
            flags.map(|it| it.join("|")).as_deref(),
            expected,
            "{script}"
        );
    }
}

#[test]
fn arguments_are_those_that_systemd_passes() {
    let variables = [("V".to_owned(), r"a\tb".to_owned())];
    for (lines, expected) in [
        (
            r"ExecStart=etcd \x41\101\u0042 a\.b \xc3\xa4",
            r"AAB|a\.b|ä",
        ),
        ("ExecStart=etcd %I %j %h 5%", "c/d-e|b|/root|5%"),
        ("ExecStart=:etcd ${V}", "${V}"),
        ("ExecStart=etcd $V $V/x ${V:-y}", "atb|${V:-y}"),
        ("ExecStart=etcd a\\\\\nUser=b", "a\\"),
        ("ExecStart=etcd 'a\\\n b'", "a  b"),
        (
            "StateDirectory=a:b\nExecStart=etcd ${STATE_DIRECTORY}",
            "/var/lib/a",
        ),
    ] {
        assert_eq!(
            unit_of(lines).flags(&variables).unwrap().join("|"),
            expected,
            "{lines}"
        );
    }
}

#[test]
fn a_syntax_error_ends_a_list_of_variables() {
    for rest in [r"B=a\.b C=1", "\"B=2"] {
        let unit = unit_of(&format!("Environment=A=1 {rest}"));
        assert_eq!(unit.variables, [("A".to_owned(), "1".to_owned())]);
    }
}

#[test]
fn drop_ins_of_a_name_prefix_apply() {
    let sources = Sources {
        list_directory: &|path| match path.to_str() {
            Some("/etc/systemd/system/a-.service.d" | "/lib/systemd/system/a-b.service.d") => {
                vec!["x.conf".to_owned()]
            }
            _ => Vec::new(),
        },
        ..crate::process::sources()
    };
    let found = drop_ins(&Names::of("a-b.service", ""), &sources);
    assert_eq!(
        found,
        [PathBuf::from("/etc/systemd/system/a-.service.d/x.conf")]
    );
}

#[test]
fn values_that_only_systemd_knows_are_reported_if_they_matter() {
    for (lines, is_reported) in [
        ("Environment=ETCD_NAME=%m", true),
        ("Environment=ETCD_NAME=%%m OTHER=%b", false),
        ("Environment=ETCD_NAME=%m ETCD_NAME=a", false),
        ("Environment=A=%m\nExecStart=etcd --name=${A}", true),
        ("ExecStart=etcd --data-dir=${HOME}", true),
        (
            "Environment=HOME=/a\nExecStart=etcd --data-dir=${HOME}",
            false,
        ),
        ("EnvironmentFile=-/etc/[ab].conf", true),
        ("PassEnvironment=ETCD_NAME", true),
        (PACKAGED, false),
    ] {
        let unit = unit_of(lines);
        assert_eq!(
            unit.unresolved(&unit.variables, |_| true).is_some(),
            is_reported,
            "{lines}"
        );
    }
}

#[test]
fn protect_home_takes_every_boolean() {
    for (value, hides) in [
        ("off", false),
        ("read-only", false),
        ("on", true),
        ("tmpfs", true),
    ] {
        let mut unit = Unit::default();
        let text = format!("[Service]\nProtectHome={value}");
        unit.read(&text, &Names::of("etcd.service", ""));
        assert_eq!(unit.hides(Path::new("/home/a")), hides, "{value}");
    }
}

#[test]
fn a_replacement_must_wait_for_the_same_disks() {
    let old = "Environment=SSL_CERT_FILE=/ca ETCD_NAME=a\nSetCredential=key:secret\n[Unit]\nDescription=a\nAfter=network.target data.mount\n\
               RequiresMountsFor=/data /log\nBefore=patroni.service";
    let new = unit_of("[Unit]\nRequiresMountsFor=/log");
    let lost = new.lost_from(&unit_of(old), &crate::process::sources());
    let lost = lost.iter().map(|it| {
        let what = it.text.split_once(" has ").unwrap().1.split_once(',');
        (what.unwrap().0, it.is_critical())
    });
    assert_eq!(
        Vec::from_iter(lost),
        [
            ("After=data.mount", true),
            ("RequiresMountsFor=/data", true),
            ("Before=patroni.service", false),
            ("SetCredential= for key", true),
            ("the variable SSL_CERT_FILE", false)
        ]
    );
}

/// `systemd-analyze verify` gives the same results.
#[test]
fn a_file_is_read_up_to_the_first_setting_that_is_not_utf8() {
    let text = "[Service]\nUser=a\nGroup=b\n";
    let utf16 = format!("\u{feff}{text}");
    let utf16 = Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes));
    for (bytes, expected, stop) in [
        (format!("\u{feff}{text}").into_bytes(), "a:b", None),
        (text.replace('\n', "\r\n").into_bytes(), "a:b", None),
        (text.replace('\n', "\r").into_bytes(), "a:b", None),
        ([b"# gr\xfc\xdfe\n", text.as_bytes()].concat(), "a:b", None),
        (
            b"[Service]\r\nUser=a\r\nEnvironment=A=\xfc\r\nGroup=b".to_vec(),
            "a:",
            Some(3),
        ),
        (utf16, ":", Some(1)),
    ] {
        let mut unit = Unit::default();
        assert_eq!(
            unit.read_bytes(&bytes, &Names::of("etcd.service", "")),
            stop
        );
        assert_eq!(format!("{}:{}", unit.user, unit.group), expected);
    }
}
