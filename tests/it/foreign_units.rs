//! What units and tools that were written for etcd do to it: filter its system calls, and send it
//! signals.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_harness::{Capture, Member, Proxy, etcdctl_at, free_port, until};
use nix::sys::signal::Signal;

use crate::disks::attempt;
use crate::http;
use crate::skip::skip;

/// `systemd-analyze security` suggests denying these. systemd.exec(5) suggests `@system-service`,
/// and denying `@mount`.
const DENIED: &str = "@clock @cpu-emulation @debug @module @mount @obsolete @privileged @raw-io @reboot @resources @swap";

/// The system calls in groups; `None` without systemd.
fn system_calls(groups: &str) -> Option<BTreeSet<String>> {
    let mut calls = BTreeSet::new();
    for group in groups.split(' ') {
        let mut list = Command::new("systemd-analyze");
        let listed = list.args(["syscall-filter", group]).output().ok()?.stdout;
        for name in String::from_utf8(listed)
            .unwrap()
            .lines()
            .skip(1)
            .map(str::trim)
        {
            match name.chars().next() {
                Some('@') => calls.extend(system_calls(name)?),
                Some('#') | None => {}
                Some(_) => _ = calls.insert(name.to_owned()),
            }
        }
    }
    Some(calls)
}

/// Builds the program `filter`, and scripts that run the three programs under it. `defines` is C
/// code for the filter.
fn write_filtered_programs(directory: &Path, allowed: &BTreeSet<String>, defines: &str) {
    let allow = |name| format!("#ifdef __NR_{name}\nALLOW(__NR_{name})\n#endif\n");
    let list = directory.join("allowed.h");
    fs::write(&list, String::from_iter(allowed.iter().map(allow))).unwrap();
    let filter = directory.join("filter").display().to_string();
    let compile = format!(
        "-std=gnu2x -x c -DALLOWED=\"{}\" -o {filter} -",
        list.display()
    );
    let source = format!("{defines}\n{}", include_str!("foreign_units/filter.c"));
    attempt("cc", &compile, source.as_bytes()).unwrap();
    for name in ["etcd", "etcdctl", "etcdutl"] {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_etcd")).with_file_name(name);
        let script = format!("#!/bin/sh\nexec {filter} {} \"$@\"\n", program.display());
        // A file that this process has open for writing cannot be executed, and other tests fork.
        let path = directory.join(name);
        attempt("tee", &path.display().to_string(), script.as_bytes()).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
}

#[test]
fn the_programs_work_under_the_strictest_filter_that_systemd_suggests() {
    let (Some(service), Some(denied)) = (system_calls("@system-service"), system_calls(DENIED))
    else {
        return skip("filters of system calls", "install systemd");
    };
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    write_filtered_programs(directory.path(), &(&service - &denied), "");
    let forbidden = Command::new(path("filter")).args(["nice", "true"]).status();
    assert_eq!(forbidden.unwrap().signal(), Some(libc::SIGSYS));
    // Root would give its files to the owner of this directory. For other users, this fails.
    let _ = chown(directory.path(), Some(4711), Some(4711));

    let flags = [
        &format!("--log-outputs=stderr,{}", path("log").display()),
        &format!("--audit-log={}", path("audit").display()),
        "--enable-pprof",
        "--bcrypt-cost=4",
    ];
    let etcd = path("etcd");
    let mut members = Member::start_cluster(&[&etcd, &etcd], &flags);
    let endpoint = members[0].endpoint.clone();
    let run = |program: &str, line: &str| {
        let mut command = Command::new(path(program));
        command
            .env("ETCDCTL_ENDPOINTS", &endpoint)
            .current_dir(directory.path());
        command.args(line.split(' ')).capture().expect_success()
    };
    for command in ["gateway", "grpc-proxy"] {
        let proxy = Proxy::start_binary(&etcd, command, &endpoint, &[]);
        let mut put = etcdctl_at(&proxy.address);
        put.args(["put", "a", &"x".repeat(100_000)])
            .capture()
            .expect_success();
    }
    for page in ["/metrics", "/debug/pprof/profile?seconds=1"] {
        assert!(!http::get(&endpoint, page).is_empty());
    }
    for line in [
        "compaction 2 --physical",
        "defrag",
        "endpoint hashkv",
        "snapshot save snapshot.db",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
        "--user root:secret get a",
    ] {
        run("etcdctl", line);
    }
    run(
        "etcdutl",
        "snapshot restore snapshot.db --data-dir restored",
    );
    members.push(Member::on_data(&etcd, "default", &path("restored"), &[]));
    members[2].wait_ready();
    for member in &mut members {
        member.signal(Signal::SIGHUP);
        assert!(member.terminate().success(), "{}", member.log());
    }
}

#[test]
fn a_thread_that_cannot_start_is_reported_with_its_cause() {
    let Some(mut allowed) = system_calls("@system-service") else {
        return skip("filters of system calls", "install systemd");
    };
    allowed.retain(|it| !it.starts_with("clone"));
    let member = Member::start(&[]);
    let saved = tempfile::tempdir().unwrap();
    let snapshot = saved.path().join("snapshot.db").display().to_string();
    member.ctl_ok(&["snapshot", "save", &snapshot]);
    for (errno, cause) in [(libc::EPERM, "seccomp"), (libc::EAGAIN, "TasksMax")] {
        let directory = tempfile::tempdir().unwrap();
        let defines = format!("#define OTHERWISE (SECCOMP_RET_ERRNO | {errno})");
        write_filtered_programs(directory.path(), &allowed, &defines);
        for (program, arguments) in [
            ("etcd", "--data-dir=data"),
            ("etcd", "config check --data-dir=data"),
            ("etcd", "gateway start"),
            ("etcd", "grpc-proxy start"),
            ("etcdctl", "watch a"),
            ("etcdctl", "snapshot save saved.db"),
            ("etcdctl", "lock a true"),
            ("etcdutl", &format!("snapshot restore {snapshot}")),
        ] {
            let output = Command::new(directory.path().join(program))
                .env("ETCDCTL_ENDPOINTS", &member.endpoint)
                .current_dir(directory.path())
                .args(arguments.split(' '))
                .output()
                .unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            let is_misleading = text.contains("panic") || text.contains("log-outputs");
            assert!(
                text.contains(cause) && !is_misleading,
                "{arguments}: {text}"
            );
            assert!(matches!(output.status.code(), Some(1 | 78)), "{arguments}");
        }
    }
}

#[test]
fn root_gives_its_files_away_under_a_filter_that_allows_it() {
    let directory = tempfile::tempdir().unwrap();
    let (Some(allowed), Ok(())) = (
        system_calls("@system-service"),
        chown(directory.path(), Some(4711), None),
    ) else {
        return skip(
            "owners of files under a filter",
            "install systemd, and run as root",
        );
    };
    write_filtered_programs(directory.path(), &allowed, "");
    let data = directory.path().join("data");
    let mut member = Member::on_data(&directory.path().join("etcd"), "default", &data, &[]);
    member.wait_ready();
    assert_eq!(data.join("member/snap/db").metadata().unwrap().uid(), 4711);
}

#[test]
fn signals_that_etcd_ignores_end_no_program() {
    let mut member = Member::start(&[]);
    let address = format!("127.0.0.1:{}", free_port());
    let mut gateway = Command::new(env!("CARGO_BIN_EXE_etcd"));
    gateway.args([
        "gateway",
        "start",
        "--endpoints",
        &member.endpoint,
        "--listen-addr",
        &address,
    ]);
    let gateway = etcd_harness::Running(gateway.spawn().unwrap());
    let is_served = || {
        let mut get = etcdctl_at(&address);
        get.args(["get", "a"]).capture().into_result().is_ok()
    };
    until("the gateway", is_served);
    for name in "USR1 USR2 ALRM XCPU XFSZ VTALRM PROF IO PWR 35 64".split(' ') {
        let kill = format!("kill -{name} {} {}", member.pid(), gateway.0.id());
        assert!(
            Command::new("sh")
                .args(["-c", &kill])
                .status()
                .unwrap()
                .success()
        );
        assert!(is_served(), "{name}");
    }
    // The command that etcdctl runs still has the default action.
    let script = "kill -USR1 $PPID; sh -c 'kill -USR1 $$'; echo status $?";
    let output = member.ctl_ok(&["lock", "a", "--", "sh", "-c", script]);
    assert_eq!(output.trim(), format!("status {}", 128 + libc::SIGUSR1));
    assert!(member.terminate().success());
}

#[test]
fn sighup_reopens_a_log_that_has_been_renamed() {
    for rotation in ["--enable-log-rotation=false", "--enable-log-rotation"] {
        let directory = tempfile::tempdir().unwrap();
        let (log, old) = (directory.path().join("log"), directory.path().join("log.1"));
        let outputs = format!("--log-outputs=stderr,{}", log.display());
        let mut member = Member::start(&[&outputs, rotation]);
        fs::rename(&log, &old).unwrap();
        member.signal(Signal::SIGHUP);
        until("the new file", || log.exists());
        assert!(member.terminate().success());
        let has_end = |file| {
            fs::read_to_string(file)
                .unwrap()
                .contains("closed etcd server")
        };
        assert_eq!([log, old].map(has_end), [true, false]);
    }
}
