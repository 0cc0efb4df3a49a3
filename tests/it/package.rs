//! `etcd package` on a host that is a directory, and hosts with two data directories. `tests/lab`
//! has dpkg, rpm and systemd.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use etcd_config::replacement::{DROP_IN, VENDOR_UNIT};
use etcd_harness::{Capture, Member, wait_for};
use tempfile::TempDir;

const ETCD: &str = env!("CARGO_BIN_EXE_etcd");
const SAVED_UNIT: &str = "/var/lib/etcd-package/usr/lib/systemd/system/etcd.service";
const UNFINISHED: &str = "/var/lib/etcd-package/unfinished";
const SETTINGS: &str = "/etc/etcd/config/etcd.conf";

struct Host(TempDir);

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        host.write(VENDOR_UNIT, include_str!("../../systemd/etcd.service"));
        host.write(DROP_IN, "");
        host
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(&path[1..])
    }

    fn write(&self, path: &str, contents: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), contents).unwrap();
    }

    /// Makes a member the unit's main process. `systemctl VERB` runs the script `VERB`.
    fn run_as_service(&self, member: &Member) {
        self.write("/run/systemd/system/empty", "");
        symlink("/bin/sh", self.path("/systemctl")).unwrap();
        self.write(
            "/show",
            &format!(
                "MainPID={} ActiveState=active; eval echo \\$$3",
                member.pid()
            ),
        );
        self.write("/daemon-reload", "");
        self.write("/list-units", "");
        self.write("/stop", "echo stopped >&2; exit 1");
    }

    /// Expects the error, or success if that is empty. Returns the output.
    #[track_caller]
    fn package(&self, arguments: &str, error: &str) -> String {
        let mut command = Command::new(ETCD);
        command
            .env_clear()
            .envs(etcd_harness::SYSTEM_CAS)
            .env("ETCDROOT", self.0.path())
            .env("PATH", self.0.path());
        command
            .current_dir(&self.0)
            .arg("package")
            .args(arguments.split(' '));
        let (is_success, text) = command.capture().combined();
        assert!(
            is_success == error.is_empty() && text.contains(error),
            "{text}"
        );
        text
    }
}

fn used_member() -> Member {
    let member = Member::start(&[]);
    member.ctl_ok(&["put", "a", "1"]);
    member
}

fn setting(member: &Member) -> String {
    format!("ETCD_DATA_DIR={}", member.data_dir().display())
}

#[test]
fn the_unit_cannot_start_until_it_finds_the_data_of_the_previous_one() {
    let (host, member) = (Host::new(), used_member());
    host.write(
        SAVED_UNIT,
        &format!(
            "[Service]\nUser=etcd\nEnvironment={}\nExecStart=/usr/bin/etcd",
            setting(&member)
        ),
    );
    host.write("/etc/sysconfig/etcd", "ETCD_DATA_DIR=/leftover");
    host.package("install", "only the new unit reads /etc/sysconfig/etcd");
    assert!(host.path(UNFINISHED).exists());
    host.write("/etc/sysconfig/etcd", "");
    for _ in 0..2 {
        host.package("install", "");
        let drop_in = fs::read_to_string(host.path(DROP_IN)).unwrap();
        assert!(
            drop_in.contains(&setting(&member).replace("ETCD_", "ETCD_DEFAULT_")),
            "{drop_in}"
        );
        assert!(!host.path(UNFINISHED).exists());
    }
}

#[test]
fn settings_of_a_package_that_never_ran_do_not_hide_the_data() {
    let host = Host::new();
    host.write(SAVED_UNIT, etcd_config::replacement::FEDORA_UNIT);
    host.write(
        "/etc/etcd/etcd.conf",
        "ETCD_DATA_DIR=/var/lib/etcd/never-used",
    );
    host.write("/var/lib/etcd/member/snap/db", "");
    host.package("install", "/var/lib/etcd/member has data");
    assert!(host.path(UNFINISHED).exists());
}

#[test]
fn the_data_of_a_removed_package_with_an_unknown_unit_is_not_left_behind() {
    let (host, member) = (Host::new(), used_member());
    host.write(
        "/var/lib/etcd-package/debian",
        "/renamed/member\n/srv/vendor/member\n",
    );
    host.write("/srv/vendor/member/snap/db", "");
    host.write(
        "/etc/default/etcd",
        "ETCD_DATA_DIR=/var/lib/etcd/never-used",
    );
    host.package("install", "/srv/vendor/member has data");
    assert!(host.path(UNFINISHED).exists());
    host.write("/etc/default/etcd", &setting(&member));
    host.package("install", "");
}

#[test]
fn corrected_settings_count_although_the_process_still_has_the_old_ones() {
    let (host, member) = (Host::new(), used_member());
    host.run_as_service(&member);
    let unit = "[Service]\nUser=etcd\nEnvironmentFile=-/etc/default/etcd\nExecStart=/usr/bin/etcd";
    host.write(SAVED_UNIT, unit);
    // Damaged data ends the checks before those that depend on this machine's users and ports.
    let data_dir = format!("ETCD_DATA_DIR={}", host.path("/data").display());
    host.write("/etc/default/etcd", &data_dir);
    host.write("/data/member/snap/db", "not a database");
    host.write(
        "/data/member/wal/0000000000000000-0000000000000000.wal",
        "not a log",
    );
    let program = host.path("/usr/bin/etcd");
    Command::new("install")
        .args(["-D", "/bin/cat"])
        .arg(&program)
        .capture()
        .expect_success();
    // It ends when this test closes its input.
    let mut previous = Command::new(&program)
        .env("ETCD_CA_FILE", "/ca.crt")
        .env("ETCD_LISTEN_METRICS_URLS", "https://127.0.0.1:1")
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    fs::remove_file(&program).unwrap();
    symlink(ETCD, &program).unwrap();
    let properties = format!("MainPID={} ActiveState=active", previous.id());
    host.write("/show", &format!("{properties}; eval echo \\$$3"));
    let text = host.package("install", "/data/member");
    assert!(!text.contains("ca-file"), "{text}");
    assert!(previous.wait().unwrap().success());
}

#[test]
fn a_failed_reload_does_not_block_starts() {
    let (host, member) = (Host::new(), used_member());
    host.write(SETTINGS, &setting(&member));
    host.run_as_service(&member);
    host.write("/daemon-reload", "echo full >&2; exit 1");
    host.package("install", "full");
    assert!(!host.path(UNFINISHED).exists());
}

#[test]
fn a_start_that_makes_no_progress_ends_with_the_members_status() {
    let (host, member) = (Host::new(), used_member());
    host.write(SETTINGS, &setting(&member));
    host.run_as_service(&member);
    let properties = "MainPID=0 UnitFileState=enabled StatusText=partitioned";
    host.write("/show", &format!("{properties}; eval echo \\$$3"));
    host.write("/start", "exec /bin/sleep 60");
    let text = host.package("install --start --timeout 1s", "");
    assert!(text.contains("still starting (partitioned)"), "{text}");
}

#[test]
fn an_installation_beside_another_etcd_calls_no_systemctl() {
    let host = Host::new();
    host.write("/run/systemd/system/empty", "");
    host.write("/var/lib/etcd-package/kind", "other process 7\n");
    host.package("install --start --restart", "");
    host.package("install --start --restart", "systemctl");
}

#[test]
fn the_previous_program_and_unit_stay_in_effect_until_the_checks_pass() {
    const COPY: &str = "/usr/local/lib/systemd/system/etcd.service";
    let (host, member) = (Host::new(), used_member());
    host.run_as_service(&member);
    host.write("/show", "MainPID=0; eval echo \\$$3");
    let unit = format!(
        "[Service]\nUser=etcd\nEnvironment=ETCD_DATA_DIR={}\nExecStart=/usr/bin/etcd",
        host.path("/data").display()
    );
    host.write(SAVED_UNIT, &unit);
    host.write(
        COPY,
        &format!("# Temporary copy by the etcd package\n{unit}"),
    );
    host.write("/data/member/snap/db", "not a database");
    host.write(
        "/data/member/wal/0000000000000000-0000000000000000.wal",
        "not a log",
    );
    for (source, path) in [
        (ETCD, "/usr/bin/etcd"),
        ("/bin/echo", "/var/lib/etcd-package/usr/bin/etcd"),
    ] {
        // Not by this process, whose other threads could pass the open file on to a child.
        Command::new("install")
            .args(["-D", source])
            .arg(host.path(path))
            .capture()
            .expect_success();
    }
    let start = || {
        Command::new(host.path("/usr/bin/etcd"))
            .env("ETCDROOT", host.0.path())
            .arg("--unknown")
            .capture()
            .stdout
    };

    host.package("install", "would not start");
    assert!(
        host.path(UNFINISHED).exists() && host.path(COPY).exists() && !host.path(DROP_IN).exists()
    );
    assert_eq!(start(), "--unknown\n");
    fs::remove_dir_all(host.path("/data/member")).unwrap();
    host.package("install", "");
    assert!(!host.path(COPY).exists() && host.path(DROP_IN).exists());
    assert_ne!(start(), "--unknown\n");
}

#[test]
fn a_rollback_is_refused_while_a_drop_in_sets_a_watchdog() {
    let host = Host::new();
    host.write(
        &DROP_IN.replace("00-etcd-package", "own"),
        "[Service]\nWatchdogSec=2min",
    );
    host.package("rollback 3.7.1", "remove WatchdogSec=");
}

#[test]
fn a_rollback_to_a_release_before_the_oldest_is_refused_before_any_change() {
    let (host, member) = (Host::new(), used_member());
    host.write(SETTINGS, &setting(&member));
    host.run_as_service(&member);
    let advice = "roll every host back to 0.7.0 first";
    host.package("rollback 3.7.1+rs0.6.0.20270101000000", advice);
    assert_eq!(fs::read_to_string(host.path(DROP_IN)).unwrap(), "");
    assert_eq!(member.ctl_ok(&["get", "a"]), "a\n1\n");
}

#[test]
fn a_rollback_converts_the_configured_directory_in_place() {
    let (host, mut member) = (Host::new(), used_member());
    host.write(SETTINGS, &setting(&member));
    member.terminate();
    let converted = member.data_dir().join("member/state.redb.before-migrate");
    host.package("rollback 3.7.5+rs0.7.0.20270105140027", "");
    host.package("rollback 3.5.16-4 --dry-run", "");
    assert!(!converted.exists());
    for _ in 0..2 {
        host.package("rollback 3.5.16-4", "");
        assert!(
            converted.exists()
                && fs::read_to_string(host.path(DROP_IN))
                    .unwrap()
                    .contains(SETTINGS)
        );
    }
    member.restart();
    assert_eq!(member.ctl_ok(&["get", "a"]), "a\n1\n");
}

#[test]
fn a_removal_points_the_next_package_at_the_data() {
    let (host, member) = (Host::new(), used_member());
    host.write(SETTINGS, &setting(&member));
    for command in ["remove", "remove --rpm"] {
        host.package(command, "");
        assert!(
            fs::read_to_string(host.path(DROP_IN))
                .unwrap()
                .contains(SETTINGS)
        );
        host.package("install", "");
        assert!(!host.path(DROP_IN).exists());
    }
}

#[test]
fn a_rollback_stops_the_member_only_after_every_check() {
    let etcd = PathBuf::from(ETCD);
    let mut members = Member::start_cluster(&[&etcd, &etcd, &etcd], &[]);
    let (host, own) = (Host::new(), setting(&members[0]));
    host.run_as_service(&members[0]);
    for (settings, version, error) in [
        (own.clone(), "3.4.23", "cannot read the data"),
        (
            own.clone(),
            "3.5.16",
            "cannot join a cluster of version 3.7",
        ),
        (format!("{own}.typo"), "3.7.1", "would use another file"),
        (
            format!("{own}\nETCD_WAL_DIR=/typo"),
            "3.7.1",
            "would use another file",
        ),
        (
            format!("{own}\nDAEMON_ARGS=--drop-v2-keys"),
            "3.7.1",
            "does not start with --drop-v2-keys",
        ),
        (own, "3.7.1", "cannot stop etcd.socket"),
    ] {
        host.write(SETTINGS, &settings);
        host.package(&format!("rollback {version}"), error);
    }
    members[2].terminate();
    host.package("rollback 3.7.1 --timeout=1s", "would lose the quorum");
}

#[test]
fn data_that_an_earlier_package_has_moved_is_reported() {
    let mut member = used_member();
    member.terminate();
    let data = member.data_dir().canonicalize().unwrap();
    let check = |variable: &str, directory: &PathBuf| {
        let mut command = Command::new(ETCD);
        command
            .env_clear()
            .envs(etcd_harness::SYSTEM_CAS)
            .env(variable, directory)
            .args(["config", "check"])
            .capture()
            .stdout
    };
    for nested in ["default", "default.etcd"] {
        assert!(
            check("ETCD_DEFAULT_DATA_DIR", &data.join(nested))
                .contains("error: there are two data directories")
        );
    }
    fs::create_dir(data.join("default")).unwrap();
    fs::rename(data.join("member"), data.join("default/member")).unwrap();
    let text = check("ETCD_DEFAULT_DATA_DIR", &data);
    assert!(
        text.contains("error: there are two data directories") && text.contains("has no data"),
        "{text}"
    );

    member.restart();
    let text = check("ETCD_DATA_DIR", &data);
    let (own, other) = text.split_once("/default/member has cluster").expect(&text);
    assert!(
        own.contains("no client writes") && other.contains("with client writes"),
        "{text}"
    );
    assert!(!check("ETCD_DATA_DIR", &data.join("default")).contains("client writes"));
    let found = wait_for("the finding", || {
        Some(member.ctl("doctor -w json").stdout).filter(|it| it.contains("second-data-directory"))
    });
    assert!(
        found.contains("at revision 1,") && found.contains("/default/member, with cluster"),
        "{found}"
    );
}

#[test]
fn a_rollback_does_not_take_the_next_unit_in_etc_for_that_of_the_stopped_member() {
    let (host, mut member) = (Host::new(), used_member());
    member.kill();
    host.write(SETTINGS, &setting(&member));
    host.write("/var/lib/etcd-package/had-no-own-unit", "");
    host.write(
        "/etc/systemd/system/etcd.service",
        "[Service]\nUser=etcd\nExecStart=/usr/bin/etcd --data-dir=/absent",
    );
    host.package("rollback --unpacked 3.5.0", "data-dir would change");
}
