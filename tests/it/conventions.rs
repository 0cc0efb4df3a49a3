//! What all commands of the three programs have in common, and the first files that a user opens.

use std::collections::BTreeSet;
use std::iter::successors;
use std::path::Path;
use std::process::Command;

/// Runs a script with the programs on the path. Returns its output, or else all that it printed.
fn bash(script: &str) -> Result<String, String> {
    let programs = Path::new(env!("CARGO_BIN_EXE_etcd")).parent().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("bash")
        .args(["-c", &format!("PATH=$0:$PATH; {script}")])
        .arg(programs)
        .current_dir(&directory)
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text + &String::from_utf8_lossy(&output.stderr))
    }
}

/// Every command that has no subcommands, as `make reference` has found them.
pub fn names() -> impl Iterator<Item = &'static str> {
    let lines = include_str!("commands.txt").lines();
    lines.filter(|it| !it.starts_with('#'))
}

/// Every command and their parents, with the name and the value type of each flag in their help.
fn commands() -> Vec<(&'static str, Vec<(String, String)>)> {
    let flag = |line: &str| {
        let mut words = line
            .get(6..)
            .filter(|it| it.starts_with("--") && !it.starts_with("-- "))?
            .split([' ', '['])
            .map(str::to_owned);
        Some((words.next()?, words.next().unwrap_or_default()))
    };
    let with_parents = |name| successors(Some(name), |it: &&str| Some(it.rsplit_once(' ')?.0));
    let mut names = BTreeSet::from_iter(names().flat_map(with_parents));
    names.retain(|it| it.contains(' ') && *it != "etcdctl options");
    let commands: Vec<(_, Vec<_>)> = names
        .into_iter()
        .map(|name| {
            let help = bash(&format!("{name} --help 2>&1")).unwrap();
            let own = help.split("Global Flags:").next().unwrap();
            (name, own.lines().filter_map(flag).collect())
        })
        .collect();
    assert!(commands.len() > 100);
    assert!(commands.iter().flat_map(|it| &it.1).count() > 400);
    commands
}

#[test]
fn only_our_own_durations_accept_days() {
    for (command, flags) in commands() {
        for (flag, _) in flags
            .iter()
            .filter(|it| matches!(it.1.as_str(), "duration" | "<DURATION>"))
        {
            // The proxies have only durations of etcd.
            let is_ours = !command.ends_with(" start");
            let parsed = bash(&format!("{command} {flag}=1d12h --help"));
            assert_eq!(parsed.is_ok(), is_ours, "{command} {flag}: {parsed:?}");
        }
    }
    for line in [
        "etcd config show --scrub-interval=1d12h",
        "ETCD_SCRUB_INTERVAL=1.5d etcd config show",
    ] {
        assert!(bash(line).unwrap().contains("36h0m0s"), "{line}");
    }
    for line in [
        "etcd config show --grpc-keepalive-interval=1d",
        "etcdctl top --dial-timeout=1d --help",
        "etcdutl backup verify --timeout=1d --help",
    ] {
        assert!(bash(line).unwrap_err().contains("\"1d\""), "{line}");
    }
}

#[test]
fn the_cluster_commands_accept_the_table_format() {
    for command in ["cluster status", "cluster invite", "cert list"] {
        bash(&format!("etcd {command} --write-out=table --help")).unwrap();
    }
}

#[test]
fn bash_completes_every_command_and_flag() {
    let offered = |words: &str, typed: &str| {
        let program = words.split(' ').next().unwrap();
        let config = if program == "etcd" { "config" } else { "" };
        let script = format!(
            r#". <({program} {config} completion bash)
            COMP_WORDS=({words} '{typed}'); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
            function=$(complete -p {program} | sed 's/.*-F //; s/ .*//')
            $function {program} '{typed}' "${{COMP_WORDS[-2]}}"; echo " ${{COMPREPLY[*]}} ""#
        );
        bash(&script).unwrap()
    };
    let mut missing = Vec::new();
    for (command, flags) in commands() {
        let (parent, name) = command.rsplit_once(' ').unwrap();
        let offered = offered(parent, "") + &offered(command, "--");
        let words = flags.iter().map(|flag| flag.0.as_str()).chain([name]);
        let lacking = words.filter(|word| !offered.contains(&format!(" {word} ")));
        missing.extend(lacking.map(|word| format!("{command}: {word}")));
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn the_sample_begins_with_a_valid_cluster_and_has_each_variable_once() {
    let sample = bash("etcd config sample --format=env").unwrap();
    let mut examples = Vec::new();
    for (above, line) in sample.lines().zip(sample.lines().skip(1)) {
        let Some((name, _)) = line
            .strip_prefix("#ETCD_")
            .and_then(|it| it.split_once('='))
        else {
            continue;
        };
        assert_eq!(
            sample.matches(&format!("ETCD_{name}=")).count(),
            1,
            "{name}"
        );
        if examples.len() < 10 {
            let value = above.strip_prefix("# Example: ").expect(name);
            examples.push(format!("ETCD_{name}={value}"));
        }
    }
    let shown = bash(&format!("{} etcd config show", examples.join(" "))).unwrap();
    assert!(shown.contains("n3=http://"), "{shown}");
}

#[test]
fn the_man_page_has_a_short_synopsis_files_and_examples() {
    let page = bash("etcd config man").unwrap();
    let section = |title| {
        page.split("\n.SH ")
            .find(|it| it.starts_with(title))
            .expect(title)
    };
    assert!(section("SYNOPSIS").len() < 200);
    assert!(section("COMMANDS").contains("etcd cluster init"));
    assert!(section("FILES").contains(etcd_config::SETTINGS_FILE));
    assert!(section("EXAMPLES").contains("etcd config check"));
}
