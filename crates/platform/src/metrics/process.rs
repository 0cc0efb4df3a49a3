//! Metrics of the process: the `process_*` and `os_fd_*` families, and the `go_*` ones that
//! dashboards and etcd's tests expect.
//!
//! All values come from `/proc/self` and system calls, not from `/proc/stat` or `/proc/meminfo`,
//! which are hidden from units with `ProcSubset=pid`. Unreadable values are 0. `go_*` metrics with
//! a counterpart here have its value (threads, tasks for goroutines, resident and mapped memory);
//! those of the garbage collector are 0.

use std::sync::LazyLock;

use nix::sys::resource::{Resource, getrlimit};
use nix::time::{ClockId, clock_gettime};
use procfs::FromRead;
use procfs::process::{Stat, StatM};

use super::family::{Family, MetricType, Quantile, Series, Summary, labels};

/// Values that only the caller knows.
#[derive(Clone, Debug, Default)]
pub struct Runtime {
    /// The label value of `go_info`: the compiler version.
    pub version: String,
    /// Returns the number of live asynchronous tasks; called for each scrape.
    pub tasks: Option<fn() -> usize>,
}

/// Names of families without labels, with their type, help and value.
type Row = (&'static [&'static str], MetricType, &'static str, f64);

/// Appends all families of this module.
pub(super) fn collect(runtime: &Runtime, out: &mut Vec<Family>) {
    for (names, kind, help, value) in rows(runtime, &Process::read()) {
        for name in names {
            let series = vec![Series::number(kind, Vec::new(), value)];
            out.push(Family::new(name, help, kind, series));
        }
    }
    let version = labels(&["version"], [runtime.version.as_str()]);
    let version = vec![Series::number(MetricType::Gauge, version, 1.0)];
    out.push(Family::new(
        "go_info",
        "Compiler version.",
        MetricType::Gauge,
        version,
    ));
    let zero = |quantile| Quantile {
        quantile: Some(quantile),
        value: Some(0.0),
    };
    let collections = vec![Series {
        summary: Some(Summary {
            sample_count: Some(0),
            sample_sum: Some(0.0),
            quantile: [0.0, 0.25, 0.5, 0.75, 1.0].map(zero).to_vec(),
        }),
        ..Series::default()
    }];
    let name = "go_gc_duration_seconds";
    out.push(Family::new(
        name,
        NO_COLLECTOR,
        MetricType::Summary,
        collections,
    ));
}

const NO_COLLECTOR: &str = "Always 0, as there is no garbage collector; kept for dashboards.";

/// Values from `/proc/self` and resource limits.
#[derive(Debug, Default)]
struct Process {
    cpu_seconds: f64,
    start_seconds: f64,
    threads: f64,
    virtual_bytes: f64,
    resident_bytes: f64,
    data_bytes: f64,
    open_descriptors: f64,
    descriptors_max: f64,
    virtual_bytes_max: f64,
    received_bytes: f64,
    sent_bytes: f64,
}

impl Process {
    fn read() -> Self {
        let limit = |of| getrlimit(of).map_or(0.0, |(soft, _)| soft as f64);
        let mut process = Process {
            descriptors_max: limit(Resource::RLIMIT_NOFILE),
            virtual_bytes_max: limit(Resource::RLIMIT_AS),
            open_descriptors: open_descriptors(),
            ..Process::default()
        };
        if let Ok(stat) = Stat::from_file("/proc/self/stat") {
            let ticks = procfs::ticks_per_second() as f64;
            process.cpu_seconds = (stat.utime + stat.stime) as f64 / ticks;
            process.threads = stat.num_threads as f64;
            process.start_seconds = *BOOT_SECONDS + stat.starttime as f64 / ticks;
            process.virtual_bytes = stat.vsize as f64;
        }
        if let Ok(pages) = StatM::from_file("/proc/self/statm") {
            process.resident_bytes = (pages.resident * procfs::page_size()) as f64;
            process.data_bytes = (pages.data * procfs::page_size()) as f64;
        }
        let netstat = std::fs::read_to_string("/proc/self/net/netstat");
        process.take_netstat(&netstat.unwrap_or_default());
        process
    }

    /// Parses the octet counters of `/proc/self/net/netstat`, which `procfs` does not read.
    fn take_netstat(&mut self, text: &str) {
        let mut lines = text.lines().filter(|line| line.starts_with("IpExt:"));
        let (Some(names), Some(values)) = (lines.next(), lines.next()) else {
            return;
        };
        for (name, value) in names.split(' ').zip(values.split(' ')) {
            match name {
                "InOctets" => self.received_bytes = value.parse().unwrap_or_default(),
                "OutOctets" => self.sent_bytes = value.parse().unwrap_or_default(),
                _ => {}
            }
        }
    }
}

fn rows(runtime: &Runtime, process: &Process) -> Vec<Row> {
    use MetricType::{Counter, Gauge};
    let tasks = runtime.tasks.map_or(0, |tasks| tasks()) as f64;
    let processors = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    vec![
        (
            &["os_fd_limit", "process_max_fds"],
            Gauge,
            "Maximum number of open file descriptors.",
            process.descriptors_max,
        ),
        (
            &["os_fd_used", "process_open_fds"],
            Gauge,
            "Number of open file descriptors.",
            process.open_descriptors,
        ),
        (
            &["process_cpu_seconds_total"],
            Counter,
            "CPU time used in seconds.",
            process.cpu_seconds,
        ),
        (
            &["process_network_receive_bytes_total"],
            Counter,
            "Bytes received in this network namespace.",
            process.received_bytes,
        ),
        (
            &["process_network_transmit_bytes_total"],
            Counter,
            "Bytes sent in this network namespace.",
            process.sent_bytes,
        ),
        (
            &[
                "process_resident_memory_bytes",
                "go_memstats_alloc_bytes",
                "go_memstats_heap_alloc_bytes",
                "go_memstats_heap_inuse_bytes",
            ],
            Gauge,
            "Resident memory in bytes.",
            process.resident_bytes,
        ),
        (
            &["process_start_time_seconds"],
            Gauge,
            "Start time of the process as Unix time.",
            process.start_seconds,
        ),
        (
            &["process_virtual_memory_bytes"],
            Gauge,
            "Virtual memory in bytes.",
            process.virtual_bytes,
        ),
        (
            &["process_virtual_memory_max_bytes"],
            Gauge,
            "Maximum amount of virtual memory in bytes.",
            process.virtual_bytes_max,
        ),
        (
            &["go_goroutines"],
            Gauge,
            "Number of live asynchronous tasks.",
            tasks,
        ),
        (&["go_threads"], Gauge, "Threads.", process.threads),
        (
            &["go_sched_gomaxprocs_threads"],
            Gauge,
            "Number of available processors.",
            processors,
        ),
        (
            &["go_gc_gomemlimit_bytes"],
            Gauge,
            "Not limited.",
            i64::MAX as f64,
        ),
        (
            &["go_memstats_sys_bytes", "go_memstats_heap_sys_bytes"],
            Gauge,
            "Mapped data memory in bytes.",
            process.data_bytes,
        ),
        (ABSENT_GAUGES, Gauge, NO_COLLECTOR, 0.0),
        (ABSENT_COUNTERS, Counter, NO_COLLECTOR, 0.0),
    ]
}

const ABSENT_GAUGES: &[&str] = &[
    "go_gc_gogc_percent",
    "go_memstats_buck_hash_sys_bytes",
    "go_memstats_gc_sys_bytes",
    "go_memstats_heap_idle_bytes",
    "go_memstats_heap_objects",
    "go_memstats_heap_released_bytes",
    "go_memstats_last_gc_time_seconds",
    "go_memstats_mcache_inuse_bytes",
    "go_memstats_mcache_sys_bytes",
    "go_memstats_mspan_inuse_bytes",
    "go_memstats_mspan_sys_bytes",
    "go_memstats_next_gc_bytes",
    "go_memstats_other_sys_bytes",
    "go_memstats_stack_inuse_bytes",
    "go_memstats_stack_sys_bytes",
];

const ABSENT_COUNTERS: &[&str] = &[
    "go_memstats_alloc_bytes_total",
    "go_memstats_frees_total",
    "go_memstats_mallocs_total",
];

fn open_descriptors() -> f64 {
    // One of them belongs to the directory listing itself.
    std::fs::read_dir("/proc/self/fd").map_or(0.0, |all| all.count().saturating_sub(1) as f64)
}

/// Unix time of the boot, determined once so that clock adjustments do not change the process's
/// start time.
static BOOT_SECONDS: LazyLock<f64> = LazyLock::new(|| {
    let seconds =
        |clock| clock_gettime(clock).map_or(0.0, |t| t.tv_sec() as f64 + t.tv_nsec() as f64 / 1e9);
    let boot = seconds(ClockId::CLOCK_REALTIME) - seconds(ClockId::CLOCK_BOOTTIME);
    (boot * 100.0).round() / 100.0
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn octet_counters_are_found_by_name() {
        let mut process = Process::default();
        process.take_netstat("TcpExt: A\nTcpExt: 1\nIpExt: X InOctets OutOctets\nIpExt: 0 5 6\n");
        assert_eq!((process.received_bytes, process.sent_bytes), (5.0, 6.0));
        process.take_netstat("IpExt:");
    }

    #[test]
    fn this_process_has_values() {
        let process = Process::read();
        assert!(process.resident_bytes > 0.0 && process.virtual_bytes > process.resident_bytes);
        assert!(process.open_descriptors > 2.0 && process.threads >= 1.0);
        assert!(process.data_bytes > 0.0);
        let now = clock_gettime(ClockId::CLOCK_REALTIME).unwrap().tv_sec() as f64;
        assert!(process.start_seconds > now - 86400.0 && process.start_seconds < now + 2.0);
    }
}
