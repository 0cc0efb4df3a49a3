//! Members and proxies on loopback, for the areas that observe a running server.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcd_harness::{Bootstrap, Process, TIMEOUT, free_port, isolated_command, until};
use tempfile::TempDir;

pub(crate) struct Server {
    pub process: Process,
    pub client_port: u16,
    pub peer_port: u16,
    pub metrics_port: u16,
    pub directory: TempDir,
    programs: PathBuf,
}

pub(crate) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Server {
    pub(crate) fn member(programs: &Path) -> Self {
        Self::cluster(programs, 1).remove(0)
    }

    pub(crate) fn cluster(programs: &Path, size: usize) -> Vec<Self> {
        let spawn = |it: Bootstrap| {
            Self::spawn(programs, it.client_port, it.peer_port, |metrics| {
                format!(
                    "{} --listen-metrics-urls={metrics} --metrics=extensive --enable-pprof \
                     --bcrypt-cost=4",
                    it.flags(Path::new("data")).join(" ")
                )
            })
        };
        let mut members: Vec<_> = Bootstrap::cluster(size).into_iter().map(spawn).collect();
        for member in &mut members {
            member.process.wait_until_ready(TIMEOUT).unwrap();
        }
        members
    }

    /// A gRPC proxy in front of this member, unless the programs have none.
    pub(crate) fn proxy(&self) -> Option<Self> {
        let client = free_port();
        let mut proxy = Self::spawn(&self.programs, client, 0, |metrics| {
            format!(
                "grpc-proxy start --endpoints=127.0.0.1:{} --listen-addr=127.0.0.1:{client} \
                 --advertise-client-url=127.0.0.1:{client} --metrics-addr={metrics}",
                self.client_port
            )
        });
        proxy.process.wait_until_ready(TIMEOUT).ok()?;
        // As in etcd, the notification need not wait for the listener of the metrics.
        until("the metrics of the proxy", || {
            TcpStream::connect(("127.0.0.1", proxy.metrics_port)).is_ok()
        });
        Some(proxy)
    }

    /// `arguments` gets the URL for the metrics.
    fn spawn(
        programs: &Path,
        client_port: u16,
        peer_port: u16,
        arguments: impl Fn(String) -> String,
    ) -> Self {
        let directory = TempDir::new().unwrap();
        let metrics_port = free_port();
        let mut command = isolated_command(&programs.join("etcd"), directory.path());
        command.args(arguments(url(metrics_port)).split(' '));
        Self {
            process: Process::spawn(&mut command),
            client_port,
            peer_port,
            metrics_port,
            directory,
            programs: programs.to_owned(),
        }
    }

    /// One of the programs, in this server's directory and with it as the endpoint.
    pub(crate) fn command(&self, program: &str) -> Command {
        let mut command = isolated_command(&self.programs.join(program), self.directory.path());
        command.env("ETCDCTL_ENDPOINTS", url(self.client_port));
        command.env("ETCDCTL_DIAL_TIMEOUT", format!("{TIMEOUT:?}"));
        command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{TIMEOUT:?}"));
        command
    }
}
