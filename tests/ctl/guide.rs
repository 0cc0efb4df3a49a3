//! Runs the commands of `docs/auth.md` in their order, as its reader would, and compares the output
//! shown there.

use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};

use etcd_harness::Member;

use crate::{Options, ensure, words};

const GUIDE: &str = include_str!("../../docs/auth.md");
/// The input for every prompt.
const PASSWORD: &str = "secret";
/// More than the number of prompts.
const RESPONSES: usize = 100;

pub fn check(options: &Options) -> Result<String, String> {
    let member = Member::start_binary(&options.server, &["--bcrypt-cost=4"]);
    let directory = tempfile::tempdir().map_err(words)?;
    // So that it is found by its name.
    std::os::unix::fs::symlink(&options.etcdctl, directory.path().join("etcdctl"))
        .map_err(words)?;
    let path = format!("{}:/usr/bin:/bin", directory.path().display());
    let responses = directory.path().join("answers");
    let mut file = File::create(&responses).map_err(words)?;
    file.write_all(format!("{PASSWORD}\n").repeat(RESPONSES).as_bytes())
        .map_err(words)?;

    let mut run = 0;
    for (script, expected) in scripts() {
        let shell = Command::new("sh")
            .args(["-ec", &script])
            .env("PATH", &path)
            .env("ETCDCTL_ENDPOINTS", &member.endpoint)
            .stdin(Stdio::from(File::open(&responses).map_err(words)?))
            .output()
            .map_err(words)?;
        let shown = String::from_utf8_lossy(&shell.stdout);
        ensure(shell.status.success() && shown.ends_with(&expected), || {
            let errors = String::from_utf8_lossy(&shell.stderr);
            format!("{script}\nshows\n{shown}{errors}\ninstead of\n{expected}")
        })?;
        run += 1;
    }
    ensure(run >= 3, || format!("only {run} scripts found"))?;
    Ok(format!("{run} scripts do what the page says"))
}

/// The indented blocks: a script, or commands after `$`, each with its output.
fn scripts() -> Vec<(String, String)> {
    let mut scripts: Vec<(String, String)> = Vec::new();
    let mut is_inside = false;
    for line in GUIDE.lines() {
        let code = line.strip_prefix("    ");
        match (code, code.and_then(|code| code.strip_prefix("$ "))) {
            (_, Some(command)) => scripts.push((command.to_owned(), String::new())),
            (Some(code), None) => match scripts.last_mut().filter(|_| is_inside) {
                None => scripts.push((format!("{code}\n"), String::new())),
                Some((script, _)) if script.ends_with('\n') => *script += &format!("{code}\n"),
                Some((_, output)) => *output += &format!("{code}\n"),
            },
            (None, _) => {}
        }
        is_inside = code.is_some();
    }
    scripts
}
