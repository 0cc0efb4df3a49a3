//! Log lines on standard error, in the format of etcd's own etcdutl.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::print::eprint;
use etcd_platform::logging::{Line, console_line};

static IS_ENABLED: AtomicBool = AtomicBool::new(true);

pub fn log(line: Line) {
    if IS_ENABLED.load(Ordering::Relaxed) {
        eprint(console_line(&line).trim_end());
    }
}

/// For programs that report in a format of their own.
pub fn disable() {
    IS_ENABLED.store(false, Ordering::Relaxed);
}
