//! The default of `--memory-budget-bytes`: a share of the memory that the process may use.

use std::path::{Path, PathBuf};

use procfs::process::Process;

use etcd_core::admission::Ceiling;
use etcd_member::node::MEMORY_BUDGET_BYTES_MIN;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

pub(crate) fn derive() -> u64 {
    let physical = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |system| system.ram_total());
    let groups = Process::myself().and_then(|process| process.cgroups());
    let limits = groups.into_iter().flatten().filter_map(|group| {
        let is_v1 = group.controllers.iter().any(|name| name == "memory");
        let root = if is_v1 {
            Path::new(CGROUP_ROOT).join("memory")
        } else {
            PathBuf::from(CGROUP_ROOT)
        };
        (is_v1 || group.hierarchy == 0).then(|| cgroup_limit(&root, &group.pathname))?
    });
    let ceiling = Ceiling::of_memory_limit(limits.fold(physical, u64::min));
    ceiling.budget_bytes().max(MEMORY_BUDGET_BYTES_MIN)
}

/// The lowest limit of a cgroup and its ancestors. Inside a container only some of them are
/// visible.
fn cgroup_limit(root: &Path, group: &str) -> Option<u64> {
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let files = groups.flat_map(|group| {
        ["memory.max", "memory.high", "memory.limit_in_bytes"]
            .map(|name| root.join(group).join(name))
    });
    // "max" is no number, and no limit.
    files
        .filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_unit_and_its_slices_counts() {
        let root = tempfile::tempdir().unwrap();
        let unit = "/system.slice/etcd.service";
        std::fs::create_dir_all(root.path().join(&unit[1..])).unwrap();
        for (file, text, expected) in [
            ("system.slice/etcd.service/memory.max", "max\n", None),
            (
                "system.slice/etcd.service/memory.max",
                "1073741824\n",
                Some(1 << 30),
            ),
            ("system.slice/memory.max", "2147483648\n", Some(1 << 30)),
            ("system.slice/memory.high", "536870912\n", Some(1 << 29)),
            ("memory.limit_in_bytes", "268435456\n", Some(1 << 28)),
        ] {
            std::fs::write(root.path().join(file), text).unwrap();
            assert_eq!(cgroup_limit(root.path(), unit), expected, "{file}");
        }
    }
}
