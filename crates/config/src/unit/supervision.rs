//! Whether systemd can supervise the command of a unit: receive its notifications, and stop it in
//! order.

use std::path::Path;

use super::Unit;
use super::syntax::split_prefixes;
use crate::sources::Sources;
use etcd_platform::diagnostic::{Code, Diagnostic, shell_command};

/// Programs that do not pass systemd's watchdog on to the command that they run.
const ISOLATING: [&str; 6] = [
    "ctr",
    "docker",
    "docker-compose",
    "nerdctl",
    "podman",
    "sudo",
];
/// Go's linker puts this into every program, after the byte 0xff.
const GO_BUILD_INFO: &[u8] = b" Go buildinf:\x08";

impl Unit {
    /// The settings with which systemd would kill a healthy etcd, or not stop it in order.
    pub(crate) fn supervision_problems(&self, sources: &Sources<'_>) -> Vec<Diagnostic> {
        let program = self
            .command
            .first()
            .map_or("", |word| split_prefixes(word).1);
        let script = (sources.read_file)(Path::new(program)).ok();
        let script = script
            .filter(|bytes| bytes.starts_with(b"#!"))
            .unwrap_or_default();
        let text = format!(
            "{program} {}\n{}",
            self.command.join(" "),
            String::from_utf8_lossy(&script)
        );
        let lines = text
            .lines()
            .filter(|line| !line.trim_start().starts_with('#'));
        let words = Vec::from_iter(lines.flat_map(str::split_whitespace).map(Path::new));
        let runs = |name: &str| words.iter().any(|word| word.ends_with(name));
        let is_child = self.flags(&sources.variables).is_none()
            && (!script.is_empty() || runs("sh") || runs("bash"))
            && (!runs("exec") || runs("|"));
        let is_upstream = |path: &&&Path| {
            path.is_absolute()
                && path.ends_with("etcd")
                && (sources.read_file)(path).is_ok_and(|bytes| is_go_program(&bytes))
        };

        let mut problems = Vec::new();
        let mut warn = |text: String, setting: &str| {
            let edit = shell_command(&["systemctl", "edit", &self.stem]);
            let fix = format!("add `{setting}` to the section [Service] with `{edit}`");
            problems.push(Diagnostic::warning(Code::UnitUnfit, text).with_fix(fix));
        };
        let isolating = ISOLATING.into_iter().find(|name| runs(name)).map(Path::new);
        if self.has_watchdog
            && let Some(program) = isolating.or_else(|| words.iter().find(is_upstream).copied())
        {
            let program = program.display();
            let text = format!(
                "{program} does not feed the unit's watchdog, so systemd will kill a healthy etcd"
            );
            warn(text, "WatchdogSec=0");
        }
        let needs_notifications = self.has_watchdog || self.service_type.starts_with("notify");
        if is_child && needs_notifications && self.notify_access != "all" {
            let text = "etcd runs behind a shell, so systemd ignores its readiness and watchdog notifications, and will kill it";
            warn(text.to_owned(), "NotifyAccess=all");
        }
        if is_child && matches!(&*self.kill_mode, "mixed" | "process") {
            let text =
                "etcd runs behind a shell, and only the shell gets SIGTERM when the unit stops";
            warn(text.to_owned(), "KillMode=control-group");
        }
        problems
    }
}

fn is_go_program(bytes: &[u8]) -> bool {
    // The mark is aligned to 16 bytes.
    let mut blocks = bytes.as_chunks::<16>().0.iter();
    blocks.any(|block| block[0] == 0xff && block[1..].starts_with(GO_BUILD_INFO))
}
