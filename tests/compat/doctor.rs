//! The codes of `etcdctl doctor`, on which scripts and alerts depend.
//!
//! No command lists them, and causing every fault in a real cluster takes minutes. So the tests of
//! `etcd-doctor` prove that its rules report exactly the codes in `probes/doctor.txt`.

use std::process::Command;

use crate::corpus;
use crate::gate::{Observations, Task};

pub(crate) fn observe(task: &Task) -> Observations {
    let program = task.programs.join("etcdctl");
    let mut observations = Observations::default();
    for code in corpus::lines(&corpus::path("probes/doctor.txt")) {
        // Programs of another release may lack a code of this tree. A search in an unoptimized test
        // would take seconds per code.
        let mut grep = Command::new("grep");
        grep.env("LC_ALL", "C").arg("-qF").arg(&code).arg(&program);
        if grep.status().unwrap().success() {
            observations.add(&code, "code");
        }
    }
    observations
}
