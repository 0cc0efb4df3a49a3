//! Log lines on standard error, in the format of etcd's own etcdutl, which scripts may parse.
//! A terminal gets only the level, the message and the fields.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::print::eprint;
use etcd_client::log::plain_line;
use etcd_platform::logging::{Line, console_line};

static IS_ENABLED: AtomicBool = AtomicBool::new(true);
static IS_PLAIN: AtomicBool = AtomicBool::new(false);

pub fn log(line: Line) {
    if !IS_ENABLED.load(Ordering::Relaxed) {
        return;
    }
    if IS_PLAIN.load(Ordering::Relaxed) || std::io::stderr().is_terminal() {
        eprint(plain_line(&line).trim_end());
    } else {
        eprint(console_line(&line).trim_end());
    }
}

/// Uses the format of a terminal everywhere, for programs that etcd does not have.
pub fn use_plain_lines() {
    IS_PLAIN.store(true, Ordering::Relaxed);
}

/// For programs that report in a format of their own.
pub fn disable() {
    IS_ENABLED.store(false, Ordering::Relaxed);
}
