//! `check perf` and `check datascale`: put load on a cluster and judge the result.

mod datascale;
mod load;
mod perf;

use etcd_cli::Command;

pub(super) static COMMAND: Command = Command {
    name: "check",
    usage: "<subcommand>",
    group: etcd_cli::groups::UTILITY,
    short: "Checks the performance of a cluster. `etcdctl check --help` lists the subcommands",
    long: "Checks the performance of a cluster",
    children: &[&perf::COMMAND, &datascale::COMMAND],
    ..Command::NEW
};
