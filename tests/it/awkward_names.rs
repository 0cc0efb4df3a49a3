//! Names and paths stay text in what the commands and the log print.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use etcd_harness::{
    Capture, Member, Process, Running, TIMEOUT, free_port, input, isolated_command, until,
};

use crate::setup::host::Host;

/// The last word shows that it was printed, and whether it has begun a line.
const NAME: &str = "-a b'c\"$(id)\x1b[8m\u{9b}\u{202e}\nMARK";
const CONTROLS: [&str; 3] = ["\x1b[8m", "\u{9b}", "\u{202e}"];
const ETCD: &str = env!("CARGO_BIN_EXE_etcd");

/// The commands that no case runs. A new command belongs here only if it prints no name of a key,
/// user, role, member or directory, or only through the same code as a command that is run.
const NOT_RUN: [&str; 4] = [
    // No names.
    "etcd config completion, etcd config man, etcd config sample, etcdctl alarm, etcdctl auth disable, \
     etcdctl auth status, etcdctl compaction, etcdctl completion, etcdctl defrag, etcdctl downgrade, \
     etcdctl endpoint, etcdctl lease keep-alive, etcdctl lease list, etcdctl lease revoke, etcdctl options, \
     etcdctl scrub, etcdctl version, etcdutl completion, etcdutl version",
    // All their output goes through the report of `etcd cluster status`.
    "etcd archiver, etcd cert, etcd cluster end-drill, etcd cluster init, etcd cluster invite, \
     etcd cluster leave, etcd cluster recover, etcd cluster repair, etcd cluster restore, \
     etcd cluster rotate-backup-key, etcd cluster secure, etcd cluster set, etcd cluster witness, etcd cluster join",
    // They have the log of a member.
    "etcd discovery check, etcd gateway start, etcd grpc-proxy start",
    // It has the options and the output of `check perf`.
    "etcdctl check datascale",
];

/// Runs commands on a terminal, and collects what is wrong with their output.
struct Session<'a> {
    member: &'a Member,
    directory: &'a Path,
    commands: Vec<String>,
    faults: Vec<String>,
}

impl Session<'_> {
    /// `NAME` and `DIR` are replaced in each word.
    fn command(&mut self, line: &str) -> Command {
        self.commands.push(line.to_owned());
        let directory = self.directory.to_str().unwrap();
        let mut words = line.split(' ');
        let program = Path::new(ETCD).with_file_name(words.next().unwrap());
        let mut command = isolated_command(&program, self.directory);
        command.args(words.map(|word| word.replace("NAME", NAME).replace("DIR", directory)));
        command.envs([
            ("ETCDCTL_ENDPOINTS", &*self.member.endpoint),
            ("ETCDCTL_COMMAND_TIMEOUT", "60s"),
            ("ETCDCTL_DIAL_TIMEOUT", "60s"),
            ("ETCD_BACKUP_ALLOW_UNENCRYPTED", "true"),
        ]);
        command
    }

    /// Returns the output. A command that `is_endless` is ended once it has shown the name.
    fn run(&mut self, mut command: Command, is_endless: bool) -> String {
        let terminal = nix::pty::openpty(None, None).unwrap();
        command.stdout(terminal.slave.try_clone().unwrap());
        let mut child = Running(command.stderr(terminal.slave).spawn().unwrap());
        drop(command);
        let (sender, pieces) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let (mut screen, mut buffer) = (File::from(terminal.master), vec![0; 1 << 16]);
            while let Ok(length @ 1..) = screen.read(&mut buffer) {
                let _ = sender.send(buffer[..length].to_vec());
            }
        });
        let mut bytes = Vec::new();
        while !(is_endless && bytes.windows(4).any(|it| it == b"MARK"))
            && let Ok(piece) = pieces.recv_timeout(TIMEOUT)
        {
            bytes.extend(piece);
        }
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        let has_crashed = !is_endless && child.0.wait().unwrap().signal().is_some();
        self.check(!has_crashed && !text.contains("panicked"), "crashes", &text);
        let has_controls = CONTROLS.iter().any(|it| text.contains(it));
        self.check(!has_controls, "prints control characters", &text);
        text
    }

    fn check(&mut self, is_right: bool, fault: &str, text: &str) {
        let (command, text) = (self.commands.last().unwrap(), format!("{text:?}"));
        if !is_right {
            self.faults.push(format!("{command} {fault}: {text:.700}"));
        }
    }

    /// Runs a command on each line. What precedes it says what is expected of the name: `+` that it
    /// is shown, `=` that it also stays on its line, `~` that it is shown by an endless command,
    /// and `?` nothing.
    fn script(&mut self, script: &str) {
        for line in script.lines().map(str::trim) {
            let (kind, line) = line.split_once(' ').unwrap();
            let command = self.command(line);
            let text = self.run(command, kind == "~");
            self.check(
                kind == "?" || text.contains("MARK"),
                "lacks the name",
                &text,
            );
            self.check(
                kind != "=" || !text.contains("\nMARK"),
                "breaks a line",
                &text,
            );
        }
    }

    /// Checks that a shell reads a word of the command between `start` and `end` as `word`.
    fn check_advice(&mut self, text: &str, [start, end]: [&str; 2], word: &str) {
        let advice = text.split_once(start).and_then(|it| it.1.split_once(end));
        let script = format!("printf '%s\\0' {}", advice.unwrap_or_default().0);
        let words = Command::new("bash").args(["-c", &script]).capture().stdout;
        self.check(words.split('\0').any(|it| it == word), "misquotes", text);
    }
}

#[test]
fn every_command_shows_awkward_names_as_text() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join(NAME);
    let data_dir = directory.join("data");
    fs::create_dir(&directory).unwrap();
    let flags = ["--bcrypt-cost=4", "--log-format=console"];
    let mut member = Member::on_data(ETCD.as_ref(), NAME, &data_dir, &flags);
    member.wait_ready();
    let mut session = Session {
        member: &member,
        directory: &directory,
        commands: Vec::new(),
        faults: Vec::new(),
    };
    let archiver = Process::spawn(&mut session.command("etcdctl snapshot archive DIR/archive"));
    until("a snapshot", || {
        !crate::archive::files(&directory.join("archive"), ".db").is_empty()
    });

    let lease = member.ctl_ok(&["lease", "grant", "600"]);
    let lease = lease.split(' ').nth(1).unwrap();
    session.commands.push("etcdctl lease grant".to_owned());
    // Too long for a formatter's width, and too deep for a recursion.
    let (long, deep) = ("\x01".repeat(17_000) + "/k", "/".repeat(100_000));
    for key in [NAME, &format!("{NAME}/k"), &format!("-{long}"), &deep] {
        member.ctl_ok(&["put", "--lease", lease, "--", key, NAME]);
    }
    let mut txn = session.command("etcdctl txn");
    txn.stdin(input(b"\nget --prefix -- -a\n\n\n"));
    session.run(txn, false);
    session.script(&format!(
        "+ etcdctl put --prev-kv -- NAME NAME
         + etcdctl get -- NAME
         = etcdctl get -w fields -- NAME
         + etcdctl get --decode -- NAME
         = etcdctl get --tree --from-key !
         ~ etcdctl watch --rev=1 --prefix -
         + etcdctl lease timetolive --keys {lease}
         ~ etcdctl lock --ttl=1 -- NAME/lock
         ~ etcdctl elect -- NAME/election NAME
         ? etcdctl export --prefix -- NAME
         + etcdctl del --prev-kv -- NAME
         = etcdctl history -- NAME
         = etcdctl restore --revision=3 --dry-run --diff --exact-key=NAME
         + etcdctl import DIR/missing
         ? etcdctl make-mirror --dest-cacert=DIR/missing 127.0.0.1:1
         = etcdctl usage
         = etcdctl usage -w table
         ? etcdctl quota set --keys=100 -- NAME/
         = etcdctl quota list
         = etcdctl quota remove -- NAME/
         + etcdctl role add -- NAME
         + etcdctl role grant-permission --prefix -- NAME readwrite NAME
         + etcdctl role get -- NAME
         + etcdctl role list
         + etcdctl user add --new-user-password=p -- NAME
         + etcdctl user grant-role -- NAME NAME
         + etcdctl user get --detail -- NAME
         + etcdctl user list
         = etcdctl user list -w json
         ? etcdctl user passwd -- NAME
         = etcdctl auth explain -- NAME NAME
         + etcdctl member list
         = etcdctl member list -w table
         = etcdctl member list -w json
         = etcdctl member ok-to-stop -- NAME
         + etcdctl member update --peer-urls=http://127.0.0.1:1 -- NAME2
         + etcdctl member promote -- NAME2
         + etcdctl member remove -- NAME2
         + etcdctl member replace --peer-urls=http://127.0.0.1:1 -- NAME2 NAME
         + etcdctl move-leader -- NAME2
         ~ etcdctl top --interval=1ms --clients --prefixes
         ? etcdctl snapshot report --forget --archiver=NAME
         + etcdctl snapshot save DIR/saved
         ? etcdutl snapshot status DIR/saved
         + etcdutl backup verify --from=DIR/saved
         + etcdutl snapshot restore DIR/saved --data-dir=DIR/restored --format=go
         + etcdutl migrate --data-dir=DIR/restored --dry-run
         + etcdutl snapshot save DIR/copy --data-dir=DIR/restored
         + etcdutl snapshot restore DIR/saved --data-dir=DIR/native
         + etcdutl hashkv DIR/missing
         ? etcdutl defrag --data-dir=DIR/restored
         = etcdutl log --data-dir=DIR/data --prefix --key=-
         = etcdutl log --data-dir=DIR/data --prefix --key=- -w table
         = etcdutl log --data-dir=DIR/data --prefix --key=- -w json
         ? etcdutl backup list --from=DIR/archive
         ? etcdutl backup retention --from=DIR/archive
         + etcd config show --name=NAME
         = etcd config check --name=NAME --data-dir=DIR/data --cert-file=DIR/missing"
    ));
    let command = session.command("etcdctl check perf --prefix=NAME");
    let text = session.run(command, false);
    session.check_advice(&text, ["etcdctl del", "' first"], NAME);
    let command = session.command("etcdutl migrate --data-dir=DIR/native --target-version=3.6");
    let text = session.run(command, false);
    session.check_advice(
        &text,
        ["etcdutl migrate ", "--to"],
        directory.join("native").to_str().unwrap(),
    );

    // Scripts get the bytes, as from upstream's etcdctl.
    assert_eq!(member.ctl_ok(&["user", "list"]), format!("{NAME}\n"));
    let value = member.ctl_ok(&["get", "--print-value-only", "--", &format!("{NAME}/k")]);
    assert_eq!(value, format!("{NAME}\n"));

    session.script(
        "+ etcdctl member add --learner --peer-urls=http://127.0.0.1:1 -- NAME2
         ? etcdctl doctor
         ? etcdctl user add root:p
         ? etcdctl user grant-role root root
         ? etcdctl auth enable
         ? etcdctl get --user=NAME:wrong k
         ? etcdctl put --user=NAME:p -- NAME v
         + etcdctl user revoke-role --user=root:p -- NAME NAME
         + etcdctl role revoke-permission --user=root:p --prefix -- NAME NAME
         + etcdctl role delete --user=root:p -- NAME
         + etcdctl user delete --user=root:p -- NAME",
    );
    cluster_commands(&mut session);
    for (name, log) in [
        ("the archiver", archiver.stderr()),
        ("the member", member.log()),
    ] {
        session.commands.push(format!("the log of {name}"));
        let faulty =
            |line: &&str| line.starts_with("MARK") || CONTROLS.iter().any(|it| line.contains(it));
        let line = log.lines().find(faulty);
        session.check(line.is_none(), "is not text", line.unwrap_or_default());
    }
    assert!(session.faults.is_empty(), "{}", session.faults.join("\n"));

    let is_listed = |name: &&str| {
        let is_run = |line: &String| format!("{line} ").starts_with(&format!("{name} "));
        let mut skipped = NOT_RUN.iter().flat_map(|names| names.split(", "));
        session.commands.iter().any(is_run)
            || skipped.any(|it| format!("{name} ").starts_with(&format!("{it} ")))
    };
    let unlisted = BTreeSet::from_iter(crate::conventions::names().filter(|it| !is_listed(it)));
    assert!(unlisted.is_empty(), "add cases for {unlisted:?}");
}

#[test]
fn the_journal_gets_a_name_without_spaces_as_text() {
    let line = etcd_platform::logging::Line::warn("failed").with("user", "a\x1b[2K\u{202e}");
    assert_eq!(line.to_string(), r#"failed user="a\x1b[2K\u202e""#);
}

/// On the host of a member whose learner has the name.
fn cluster_commands(session: &mut Session<'_>) {
    let host = Host::new("a");
    let own = format!("http://127.0.0.1:{}", host.peer_port);
    host.set(&format!(
        "ETCD_INITIAL_ADVERTISE_PEER_URLS={own}\nETCD_INITIAL_CLUSTER=a={own}"
    ));
    host.systemctl("start --no-block etcd.service");
    host.wait_ready();
    let url = format!("http://127.0.0.1:{}", free_port());
    let added = host.etcdctl(&format!(
        "--endpoints=127.0.0.1:{} member add b --learner --peer-urls={url}",
        host.client_port
    ));
    let cluster = added.split('"').nth(3).expect(&added);
    let flags = [
        &format!(
            "--initial-cluster={}",
            cluster.replace("b=", &format!("{NAME}="))
        ),
        &format!("--initial-advertise-peer-urls={url}"),
        &format!("--listen-peer-urls={url}"),
        "--initial-cluster-state=existing",
    ];
    let mut learner = Member::on_data(ETCD.as_ref(), NAME, &host.path("learner"), &flags);
    learner.wait_ready();
    learner.kill();
    for line in [
        "cluster status",
        "cluster status -w json",
        "cluster ok-to-stop",
    ] {
        session.commands.push(format!("etcd {line}"));
        let text = session.run(host.command(ETCD, line), false);
        let is_shown = text.contains("MARK") || line.ends_with("stop");
        session.check(
            is_shown && !text.contains("\nMARK"),
            "lacks the name, or breaks a line",
            &text,
        );
    }
    // Of the member that is down.
    let endpoint = format!("--endpoints=127.0.0.1:{}", host.client_port);
    for line in ["doctor", "top --interval=1ms"] {
        session.commands.push(format!("etcdctl {line}"));
        let mut command = host.command(env!("CARGO_BIN_EXE_etcdctl"), line);
        let text = command.arg(&endpoint).capture().text();
        let is_text = !CONTROLS.iter().any(|it| text.contains(it)) && !text.contains("\nMARK");
        session.check(
            text.contains("MARK") && is_text,
            "does not show the name as text",
            &text,
        );
    }
}
