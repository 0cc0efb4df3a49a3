//! Replacements of units on hosts whose files are in memory.

use super::*;

const DEBIANS: &str = ENVIRONMENT_FILES[0];
const FEDORAS: &str = ENVIRONMENT_FILES[2];
const OVERRIDE: &str = "/etc/systemd/system/etcd.service.d/override.conf";
const OWN_UNIT: &str = "/etc/systemd/system/etcd.service";
const PIN: &str = "Environment=ETCD_DEFAULT_DATA_DIR=/var/lib/etcd/default";

fn host(path: &str, contents: &str) -> Installation {
    Installation::current(Path::new("/nonexistent"))
        .with("/c.yml", "data-dir: /var/lib/etcd/default")
        .with(path, contents)
}

/// The directives of the drop-in, or the error.
fn outcome(old: &Installation, new: &[Installation]) -> String {
    match carry_over(&old.service("etcd").unwrap(), new) {
        Ok(text) => text.lines().skip(2).collect::<Vec<_>>().join("|"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn an_installation_over_debians_keeps_the_settings_or_names_the_difference() {
    let moved =
        "data-dir would change from \"/var/lib/etcd/default\" to \"/srv\"; only the new unit reads";
    for (path, contents, expected) in [
        (DEBIANS, "", PIN),
        (DEBIANS, "ETCD_DATA_DIR=/var/lib/etcd", ""),
        (DEBIANS, "ETCD_DATA_DIR=data", "WorkingDirectory=-/"),
        (DEBIANS, "DAEMON_ARGS=--config-file=/c.yml", ""),
        (DEBIANS, "ETCD_CONFIG_FILE=c.yml", "WorkingDirectory=-/"),
        (OWN_UNIT, "[Service]\nExecStart=/opt/wrapper", ""),
        (
            OVERRIDE,
            "[Service]\nEnvironment=ETCD_NAME=a\nExecStartPre=/bin/chown etcd ${ETCD_DATA_DIR}",
            &format!(
                "{PIN}|PermissionsStartOnly=yes|Environment=ETCD_DATA_DIR=/var/lib/etcd/default"
            ),
        ),
        (SETTINGS_FILE, "ETCD_MAX_TXN_OPS=7", PIN),
        (
            SETTINGS_FILE,
            "ETCD_DATA_DIR=/srv",
            &format!("{moved} {SETTINGS_FILE}"),
        ),
        (FEDORAS, "ETCD_DATA_DIR=/srv", &format!("{moved} {FEDORAS}")),
        (
            FEDORAS,
            "ETCD_FORCE_NEW_CLUSTER=true",
            &format!(
                "force-new-cluster would change from \"false\" to \"true\"; only the new unit reads {FEDORAS}"
            ),
        ),
    ] {
        let old = host(path, contents).with(VENDOR_UNIT, DEBIAN_UNIT);
        assert_eq!(
            outcome(&old, &[old.clone().with_own_unit()]),
            expected,
            "{path}: {contents}"
        );
    }
}

#[test]
fn a_vendors_own_files_of_settings_are_read_after_an_installation_and_an_upgrade() {
    let variables =
        format!("EnvironmentFile=|EnvironmentFile=/v.env|EnvironmentFile=-{SETTINGS_FILE}");
    for (lines, expected) in [
        (
            "ExecStart=/usr/bin/etcd --config-file /c.yml",
            "Environment=ETCD_CONFIG_FILE=/c.yml",
        ),
        (
            "ExecStart=/usr/bin/etcd\nEnvironmentFile=/v.env",
            &variables,
        ),
    ] {
        let mut old = host(
            "/v.env",
            "ETCD_NAME=v\nETCD_DATA_DIR=/srv\nETCD_MAX_TXN_OPS=7",
        )
        .with(VENDOR_UNIT, format!("[Service]\nUser=etcd\n{lines}"));
        for _ in 0..2 {
            let new = old.clone().with_own_unit();
            assert_eq!(outcome(&old, std::slice::from_ref(&new)), expected);
            old = new.with(
                DROP_IN,
                format!("[Service]\n{}", expected.replace('|', "\n")),
            );
        }
    }
}

/// Installs the package, or upgrades it.
fn installed(old: &Installation) -> Installation {
    let new = old.clone().with_own_unit();
    let drop_in = carry_over(&old.service("etcd").unwrap(), std::slice::from_ref(&new));
    new.with(DROP_IN, drop_in.unwrap())
}

fn starts_without(installation: &Installation, path: &str) -> bool {
    installation.clone().with(path, "").service("etcd").is_ok()
}

fn vendor(path: &str, lines: &str) -> Installation {
    let unit = format!("[Service]\nUser=etcd\nExecStart=/usr/bin/etcd\n{lines}");
    host(path, "ETCD_NAME=v\nETCD_DATA_DIR=/srv\nETCD_MAX_TXN_OPS=7").with(VENDOR_UNIT, unit)
}

#[test]
fn a_file_of_settings_stays_required_or_optional() {
    for path in ["/v.env", DEBIANS, FEDORAS, SETTINGS_FILE] {
        for (lines, is_optional) in [
            ("EnvironmentFile=PATH", false),
            ("EnvironmentFile=-PATH", true),
            (
                "EnvironmentFile=-PATH\n[Unit]\nAssertPathExists=PATH",
                false,
            ),
            (
                "EnvironmentFile=-PATH\n[Unit]\nConditionPathExists=|PATH",
                true,
            ),
        ] {
            let mut host = vendor(path, &lines.replace("PATH", path));
            for _ in 0..2 {
                host = installed(&host);
                assert_eq!(starts_without(&host, path), is_optional, "{path}: {lines}");
            }
            // A rollback, or a removal.
            let next = [host.clone().with(VENDOR_UNIT, DEBIAN_UNIT), host.clone()];
            let drop_in = carry_over(&host.service("etcd").unwrap(), &next).unwrap();
            for host in next.map(|it| it.with(DROP_IN, &*drop_in)) {
                assert_eq!(starts_without(&host, path), is_optional, "{drop_in}");
            }
        }
    }
}

#[test]
fn this_servers_settings_override_a_required_file() {
    let host = installed(&vendor(FEDORAS, &format!("EnvironmentFile={FEDORAS}")));
    let service = host.with(SETTINGS_FILE, "ETCD_NAME=own").service("etcd");
    assert_eq!(service.unwrap().config.settings.text("name"), "own");
}

#[test]
fn neither_the_operators_files_nor_those_of_a_pattern_become_required() {
    let old = vendor("/v/a.env", "EnvironmentFile=/v/*.env")
        .with("/v/b.env", "ETCD_QUOTA_BACKEND_BYTES=100000000")
        .with("/own.env", "ETCD_LOG_LEVEL=warn")
        .with(OVERRIDE, "[Service]\nEnvironmentFile=/own.env");
    assert_eq!(
        outcome(&old, &[old.clone().with_own_unit()]),
        format!("EnvironmentFile=|EnvironmentFile=/v/*.env|EnvironmentFile=-{SETTINGS_FILE}")
    );
}

#[test]
fn an_upgrade_requires_the_vendors_files_that_0_7_0_has_made_optional() {
    let written = "; Written by the etcd package, which replaces it. It preserves settings such as ETCD_DATA_DIR.
[Service]
EnvironmentFile=
EnvironmentFile=-/etc/default/etcd
EnvironmentFile=-/v.env
EnvironmentFile=-/deleted.env
EnvironmentFile=-/run/v.env
EnvironmentFile=-/own.env
EnvironmentFile=-/etc/etcd/config/etcd.conf
";
    let optional = [DEBIANS, "/run/v.env", "/own.env", SETTINGS_FILE];
    let mut host = vendor("/v.env", "")
        .with_own_unit()
        .with(DROP_IN, written)
        .with(OVERRIDE, "[Service]\nEnvironmentFile=-/own.env");
    for path in optional {
        host = host.with(path, "ETCD_LOG_LEVEL=warn");
    }
    for _ in 0..2 {
        host = installed(&host);
        assert!(!starts_without(&host, "/v.env"));
        assert!(optional.iter().all(|path| starts_without(&host, path)));
    }
}

#[test]
fn what_a_wrapper_adds_never_conflicts_with_the_units_variables() {
    let service = vendor("/v.env", "EnvironmentFile=/v.env").service("etcd");
    let variables = [
        ("ETCD_DATA_DIR", "/srv"),
        ("ETCD_MAX_TXN_OPS", "8"),
        ("ETCD_CERT_FILE", "/a \"b\" \\"),
        ("LD_PRELOAD", "/a.so"),
    ];
    let started = Invocation {
        flags: ["-name", "w", "--log-level=warn"].map(str::to_owned).into(),
        variables: variables
            .map(|it| (it.0.to_owned(), it.1.to_owned()))
            .into(),
        directory: "/".into(),
    };
    let (flags, file) = started.additions_to(&service.unwrap());
    assert_eq!(flags, ["--log-level=warn"]);
    let parsed = crate::environment_file::parse(file.as_bytes()).unwrap();
    let parsed = parsed.assignments.iter().map(|it| (&*it.name, &*it.value));
    assert_eq!(
        Vec::from_iter(parsed),
        [variables[1], variables[2], ("ETCD_NAME", "w")]
    );
}

#[test]
fn a_rollback_to_debians_adds_only_what_its_unit_lacks() {
    for (path, contents, expected) in [
        (
            SETTINGS_FILE,
            "ETCD_CLUSTER_VERSION_MAX=3.5",
            "Environment=ETCD_DATA_DIR=/var/lib/etcd",
        ),
        (
            DEBIANS,
            "ETCD_DATA_DIR=/run/etcd\nETCD_KEY_FILE=/run/credentials/etcd.service/etcd.key",
            "RuntimeDirectory=etcd|RuntimeDirectoryPreserve=yes|ImportCredential=etcd.*",
        ),
        (DEBIANS, "ETCD_DATA_DIR=/var/lib/etcd", ""),
        (
            SETTINGS_FILE,
            "ETCD_DATA_DIR=/srv",
            "EnvironmentFile=-/etc/etcd/config/etcd.conf",
        ),
    ] {
        let old = host(path, contents).with_own_unit();
        let new = [old.clone().with(VENDOR_UNIT, DEBIAN_UNIT), old.clone()];
        assert_eq!(outcome(&old, &new), expected, "{path}: {contents}");
    }
}

#[test]
fn upstreams_program_gets_its_variables_and_no_watchdog() {
    let other = "[Service]\nExecStart=\nExecStart=/usr/local/bin/etcd";
    let mut old = host(OVERRIDE, other).with(VENDOR_UNIT, DEBIAN_UNIT);
    // An installation, and an upgrade.
    for _ in 0..2 {
        let new = old.clone().with_own_unit();
        let drop_in = carry_over(&old.service("etcd").unwrap(), std::slice::from_ref(&new));
        old = new.with(DROP_IN, drop_in.unwrap());
        let service = old.service("etcd").unwrap();
        assert!(!service.unit.has_watchdog);
        assert_eq!(
            lookup(&service.variables, "ETCD_DATA_DIR"),
            "/var/lib/etcd/default"
        );
    }
    // A rollback that may be refused, or a removal.
    let debians = old.clone().with(VENDOR_UNIT, DEBIAN_UNIT);
    assert!(outcome(&old, &[debians, old.clone()]).contains("WatchdogSec=0"));
    let copied = host(OWN_UNIT, PACKAGED).with_own_unit();
    let debians = copied.clone().with(VENDOR_UNIT, DEBIAN_UNIT);
    assert!(outcome(&copied, &[debians, copied.clone()]).contains("WatchdogSec=0"));
    assert_eq!(outcome(&copied, std::slice::from_ref(&copied)), "");
}

#[test]
fn every_way_to_name_the_directory_survives_a_round_trip() {
    let settings = [
        ("", "/var/lib/etcd"),
        ("ETCD_DATA_DIR='/srv/a \"b\" 5%'", "/srv/a \"b\" 5%"),
        ("ETCD_DATA_DIR=nested", "/var/lib/etcd/nested"),
        ("ETCD_OPTIONS=--data-dir=/srv", "/srv"),
        ("ETCD_CONFIG_FILE=/c.yml", "/var/lib/etcd/default"),
    ];
    for (path, (setting, directory)) in [DEBIANS, SETTINGS_FILE]
        .into_iter()
        .flat_map(|path| settings.map(|it| (path, it)))
    {
        for (unit, shipped) in [
            (DEBIAN_UNIT, ""),
            (FEDORA_UNIT, "ETCD_DATA_DIR=/var/lib/etcd/default.etcd"),
        ] {
            let ours = host(path, setting).with_own_unit();
            let theirs = ours.clone().with(VENDOR_UNIT, unit).with(FEDORAS, shipped);
            let mut old = ours.service("etcd").unwrap();
            let mut drop_in = String::new();
            for new in [theirs, ours.with(FEDORAS, shipped)] {
                let new = new.with(DROP_IN, drop_in);
                drop_in = carry_over(&old, std::slice::from_ref(&new)).unwrap();
                old = new.with(DROP_IN, &*drop_in).service("etcd").unwrap();
                assert_eq!(
                    old.config.member.data_dir,
                    Path::new(directory),
                    "{path}: {setting}\n{drop_in}"
                );
            }
        }
    }
}

#[test]
fn a_wrapper_in_the_replaced_unit_is_not_guessed_at() {
    let old = host(VENDOR_UNIT, "[Service]\nUser=etcd\nExecStart=/opt/wrapper");
    assert!(outcome(&old, &[old.clone().with_own_unit()]).contains("wrapper"));
}

#[test]
fn a_drop_in_that_relies_on_the_former_state_directory_keeps_it() {
    for line in [
        "ProtectSystem=strict",
        "DynamicUser=yes",
        "TemporaryFileSystem=/var",
    ] {
        let former = [PACKAGED, "[Service]\nStateDirectory=etcd\n"].concat();
        let old = host(OVERRIDE, &format!("[Service]\n{line}")).with(VENDOR_UNIT, former);
        assert!(
            outcome(&old, &[old.clone().with_own_unit()]).starts_with("StateDirectory=etcd|"),
            "{line}"
        );
    }
}

#[test]
fn flags_are_compared_with_those_of_the_target_version() {
    let flags =
        "DAEMON_ARGS=-name a --warning-apply-duration=1s --experimental-compaction-batch-limit 5";
    let service = host(DEBIANS, flags)
        .with_own_unit()
        .service("etcd")
        .unwrap();
    assert_eq!(
        [5, 6, 7].map(|minor| service.unknown_flags(minor).concat()),
        [
            "--warning-apply-duration",
            "",
            "--experimental-compaction-batch-limit"
        ]
    );
}

#[test]
fn relative_peer_certificates_are_found_from_any_directory() {
    let service = host(DEBIANS, "ETCD_PEER_TRUSTED_CA_FILE=ca.pem")
        .with_own_unit()
        .service("etcd")
        .unwrap();
    assert_eq!(
        service.config.peer_tls.trusted_ca_file,
        Some("/var/lib/etcd/ca.pem".into())
    );
}

#[test]
fn a_variable_for_hooks_never_conflicts_with_a_flag() {
    let old = host(OVERRIDE, "[Service]\nExecStartPre=+/bin/true").with(VENDOR_UNIT, DEBIAN_UNIT);
    let old = old.with(
        SETTINGS_FILE,
        "ETCD_OPTIONS=--name=a --data-dir=/var/lib/etcd/default",
    );
    assert_eq!(outcome(&old, &[old.clone().with_own_unit()]), "");
}
