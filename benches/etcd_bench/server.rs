//! A server under test, or a cluster: started on an empty directory and pinned to a core, with its
//! resource usage.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use etcd_harness::{Bootstrap, Running, free_port};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, SysconfVar, sysconf};

/// Timeout for a start with existing data.
const START_MAX: Duration = Duration::from_secs(120);

pub(crate) struct Server {
    members: Vec<Member>,
    /// `host:port` for clients; of a cluster all, separated by commas, the leader's first.
    pub(crate) endpoint: String,
}

struct Member {
    child: Running,
    directory: PathBuf,
    endpoint: String,
}

/// The resources used by a process so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// CPU time of all its threads.
    pub(crate) cpu_seconds: f64,
    /// Peak memory since [`Server::forget_peak`].
    pub(crate) peak_rss_bytes: u64,
    /// Current memory.
    pub(crate) rss_bytes: u64,
    /// Bytes written to disk.
    pub(crate) written_bytes: u64,
}

impl Server {
    /// Starts `binary` with a new directory in `parent` on one core, and waits until it is ready.
    pub(crate) fn start(
        binary: &Path,
        parent: &Path,
        name: &str,
        core: Option<usize>,
    ) -> Result<Self> {
        Self::start_cluster(binary, parent, name, core, 1)
    }

    /// Starts a cluster with this number of members, and waits until it is ready.
    pub(crate) fn start_cluster(
        binary: &Path,
        parent: &Path,
        name: &str,
        core: Option<usize>,
        members: usize,
    ) -> Result<Self> {
        let mut started = Vec::new();
        for (at, bootstrap) in Bootstrap::cluster(members).iter().enumerate() {
            let directory = parent.join(name).join(at.to_string());
            fs::create_dir_all(&directory)?;
            let mut command = Command::new(binary);
            command
                .args(bootstrap.flags(&directory.join("data")))
                .arg("--quota-backend-bytes=8589934592")
                .arg("--log-level=warn")
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(fs::File::create(directory.join("log"))?);
            let child =
                spawn(&mut command, core).with_context(|| format!("start {}", binary.display()))?;
            started.push(Member {
                child,
                directory,
                endpoint: format!("127.0.0.1:{}", bootstrap.client_port),
            });
        }
        let mut server = Self {
            members: started,
            endpoint: String::new(),
        };
        for member in &mut server.members {
            member.wait_ready()?;
        }
        // Every run addresses the leader first, so that it does not matter who was elected.
        (server.members).sort_by_cached_key(|member| member.metric("etcd_server_is_leader") != 1);
        let endpoints: Vec<&str> = (server.members.iter())
            .map(|member| member.endpoint.as_str())
            .collect();
        server.endpoint = endpoints.join(",");
        Ok(server)
    }

    /// Starts `gateway` or `grpc-proxy` in front of another server, and waits until clients reach
    /// that server.
    pub(crate) fn start_proxy(
        binary: &Path,
        parent: &Path,
        name: &str,
        command: &str,
        upstream: &str,
    ) -> Result<Self> {
        let directory = parent.join(name);
        fs::create_dir_all(&directory)?;
        let endpoint = format!("127.0.0.1:{}", free_port());
        let child = Command::new(binary)
            .args([command, "start", "--listen-addr", &endpoint])
            .args(["--endpoints", upstream])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(directory.join("log"))?)
            .spawn()
            .with_context(|| format!("start {}", binary.display()))?;
        let mut member = Member {
            child: Running(child),
            directory,
            endpoint: endpoint.clone(),
        };
        member.wait_ready()?;
        Ok(Self {
            members: vec![member],
            endpoint,
        })
    }

    /// Resets the peak of its memory usage.
    pub(crate) fn forget_peak(&self) -> Result<()> {
        for member in &self.members {
            let path = format!("/proc/{}/clear_refs", member.child.0.id());
            fs::write(&path, "5").with_context(|| path)?;
        }
        Ok(())
    }

    /// The resources used so far, by all members.
    pub(crate) fn usage(&self) -> Result<Usage> {
        let mut sum = Usage::default();
        for member in &self.members {
            let usage = member.usage()?;
            sum.cpu_seconds += usage.cpu_seconds;
            sum.peak_rss_bytes += usage.peak_rss_bytes;
            sum.rss_bytes += usage.rss_bytes;
            sum.written_bytes += usage.written_bytes;
        }
        Ok(sum)
    }

    /// Number of fsyncs according to its metrics: those of the log, and two per database commit.
    pub(crate) fn fsyncs(&self) -> u64 {
        let count = |member: &Member| {
            member.metric("etcd_disk_wal_fsync_duration_seconds_count")
                + 2 * member.metric("etcd_disk_backend_commit_duration_seconds_count")
        };
        self.members.iter().map(count).sum()
    }

    pub(crate) fn slow_watchers(&self) -> u64 {
        let count = |member: &Member| member.metric("etcd_debugging_mvcc_slow_watcher_total");
        self.members.iter().map(count).sum()
    }

    /// Stops it with this signal and waits.
    pub(crate) fn stop(mut self, signal: Signal) -> Result<()> {
        for member in &self.members {
            kill(Pid::from_raw(member.child.0.id() as i32), signal)?;
        }
        for member in &mut self.members {
            member.child.0.wait()?;
        }
        Ok(())
    }
}

impl Member {
    fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_MAX;
        while Instant::now() < deadline {
            if let Some(status) = self.child.0.try_wait()? {
                let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
                bail!("server ended with {status}: {log}");
            }
            if health(&self.endpoint) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        bail!("server is not ready after {START_MAX:?}")
    }

    fn usage(&self) -> Result<Usage> {
        let base = PathBuf::from(format!("/proc/{}", self.child.0.id()));
        let stat = fs::read_to_string(base.join("stat"))?;
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or("")
            .split_whitespace()
            .collect();
        let ticks: u64 = fields
            .iter()
            .skip(11)
            .take(2)
            .filter_map(|f| f.parse::<u64>().ok())
            .sum();
        let per_second = sysconf(SysconfVar::CLK_TCK)?.unwrap_or(100) as f64;
        let status = fs::read_to_string(base.join("status"))?;
        let io = fs::read_to_string(base.join("io")).unwrap_or_default();
        Ok(Usage {
            cpu_seconds: ticks as f64 / per_second,
            peak_rss_bytes: field(&status, "VmHWM:") * 1024,
            rss_bytes: field(&status, "VmRSS:") * 1024,
            written_bytes: field(&io, "write_bytes:"),
        })
    }

    /// The value of a metric; 0 if it cannot be read.
    fn metric(&self, name: &str) -> u64 {
        let metrics = get(&self.endpoint, "/metrics").unwrap_or_default();
        let line = metrics.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.split_whitespace().nth(1));
        value
            .and_then(|value| value.parse::<f64>().ok())
            .unwrap_or(0.0) as u64
    }
}

/// Starts a process on one core.
fn spawn(command: &mut Command, core: Option<usize>) -> Result<Running> {
    let Some(core) = core else {
        return Ok(Running(command.spawn()?));
    };
    // A child process inherits the CPU affinity of the thread that starts it.
    let before = sched_getaffinity(Pid::from_raw(0))?;
    pin(core)?;
    let child = command.spawn().map(Running);
    sched_setaffinity(Pid::from_raw(0), &before)?;
    Ok(child?)
}

/// Pins this thread, and processes started by it, to one core.
pub(crate) fn pin(core: usize) -> Result<()> {
    let mut set = CpuSet::new();
    set.set(core)?;
    sched_setaffinity(Pid::from_raw(0), &set)?;
    Ok(())
}

fn field(text: &str, name: &str) -> u64 {
    let line = text.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok())
        .unwrap_or(0)
}

fn health(endpoint: &str) -> bool {
    get(endpoint, "/health").is_ok_and(|body| body.contains("\"health\":\"true\""))
}

fn get(endpoint: &str, path: &str) -> Result<String> {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(endpoint)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n"
    )?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
