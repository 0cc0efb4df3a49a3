//! The subcommands and flags of the tools, found by following their help.

use std::path::Path;

use etcd_harness::{Process, isolated_command};

use crate::gate::{Observations, Task};

const ROOTS: [&str; 9] = [
    "etcdctl",
    "etcdutl",
    "etcd gateway",
    "etcd grpc-proxy",
    "etcd archiver",
    "etcd cluster",
    "etcd cert",
    "etcd config",
    "etcd discovery",
];
const FLAG_HEADINGS: [&str; 3] = ["Flags:", "Options:", "passed to any command:"];
const EXISTS: &str = "exists";
/// The messages of cobra and clap for a flag that a command does not have.
const UNKNOWN: [&str; 3] = ["unknown flag", "unknown shorthand", "unexpected argument"];

pub(crate) fn observe(task: &Task) -> Observations {
    let mut observations = Observations::default();
    for root in ROOTS {
        explore(&task.programs, root, &[], &mut observations);
    }
    // What the help no longer lists may still be accepted. With `--help`, a command does not run.
    let missing = task.expected.iter().chain(task.corrected.iter().flatten());
    let missing = missing.filter(|entry| !observations.entries.contains(entry));
    for entry in Vec::from_iter(missing) {
        let command = &entry.subject;
        let is_accepted = help(&task.programs, command).is_some()
            && (entry.value == EXISTS || {
                let (_, text) = run(
                    &task.programs,
                    &format!("{command} {}=1 --help", entry.value),
                );
                !UNKNOWN.iter().any(|message| text.contains(message))
            });
        if is_accepted {
            observations.entries.insert(entry.clone());
        }
    }
    observations
}

fn explore(programs: &Path, command: &str, inherited: &[&str], observations: &mut Observations) {
    let Some(mut help) = help(programs, command) else {
        return;
    };
    if command == "etcdctl" {
        // Its help leaves the global flags to this subcommand.
        help += &run(programs, "etcdctl options").1;
    }
    observations.add(command, EXISTS);
    let mut flags = Vec::new();
    let mut children = Vec::new();
    let mut heading = "";
    for line in help.lines() {
        let mut words = line.split([' ', ',', '=', '[']).filter(|it| !it.is_empty());
        let indentation = line.len() - line.trim_start().len();
        if indentation == 0 && !line.is_empty() {
            heading = line;
        } else if FLAG_HEADINGS.iter().any(|it| heading.ends_with(it)) {
            // Descriptions are indented further.
            let names = words.take_while(|word| indentation <= 6 && word.starts_with('-'));
            flags.extend(names.take(2));
        } else if indentation == 2 && !["Usage:", "Examples:", "Aliases:"].contains(&heading) {
            let is_name = |word: &&str| word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
            children.extend(words.next().filter(is_name));
        }
    }
    for flag in flags
        .iter()
        .filter(|flag| !inherited.contains(flag) && !["-h", "--help"].contains(flag))
    {
        observations.add(command, *flag);
    }
    // Only the root's flags are left out: they are global, and would repeat on every line.
    let inherited = if ROOTS.contains(&command) {
        &flags
    } else {
        inherited
    };
    for child in children {
        if child != "help" && !child.starts_with('-') {
            explore(
                programs,
                &format!("{command} {child}"),
                inherited,
                observations,
            );
        }
    }
}

/// The help of a command, if it exists. For an unknown one, cobra prints that of the parent.
fn help(programs: &Path, command: &str) -> Option<String> {
    let (is_success, text) = run(programs, &format!("{command} --help"));
    let usage = text.split_once("Usage:")?.1.trim_start();
    (is_success && usage.starts_with(command)).then_some(text)
}

fn run(programs: &Path, line: &str) -> (bool, String) {
    let directory = tempfile::tempdir().unwrap();
    let mut words = line.split(' ');
    let mut command = isolated_command(&programs.join(words.next().unwrap()), directory.path());
    let mut process = Process::spawn(command.args(words));
    let is_success = process.wait() == "exit 0";
    (is_success, process.stdout() + &process.stderr())
}
