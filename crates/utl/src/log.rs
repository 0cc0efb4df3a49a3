//! Log lines on standard error, in the format of etcd's own etcdutl.

use etcd_ctl::print::complain;
use etcd_platform::logging::{Line, console_line};

pub(super) fn log(line: Line) {
    complain(console_line(&line).trim_end());
}
