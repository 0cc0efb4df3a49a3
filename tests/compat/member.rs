//! Members and proxies on loopback, for the areas that observe a running server.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use etcd_harness::{Process, TIMEOUT, free_port, isolated_command};
use tempfile::TempDir;

pub struct Server {
    pub process: Process,
    pub client_port: u16,
    pub peer_port: u16,
    pub metrics_port: u16,
    pub directory: TempDir,
    programs: PathBuf,
}

pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Server {
    pub fn member(programs: &Path) -> Self {
        Self::cluster(programs, 1).remove(0)
    }

    pub fn cluster(programs: &Path, size: usize) -> Vec<Self> {
        let peer_ports: Vec<_> = (0..size).map(|_| free_port()).collect();
        let peers = peer_ports.iter().map(|it| format!("m{it}={}", url(*it)));
        let peers = Vec::from_iter(peers).join(",");
        let spawn = |&peer_port: &u16| {
            Self::spawn(programs, peer_port, |client, metrics| {
                let (client, peer, metrics) = (url(client), url(peer_port), url(metrics));
                format!(
                    "--name=m{peer_port} --data-dir=data --initial-cluster={peers} \
                     --listen-client-urls={client} --advertise-client-urls={client} \
                     --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
                     --listen-metrics-urls={metrics} --metrics=extensive --enable-pprof \
                     --bcrypt-cost=4"
                )
            })
        };
        let mut members: Vec<_> = peer_ports.iter().map(spawn).collect();
        for member in &mut members {
            member.process.wait_until_ready(TIMEOUT).unwrap();
        }
        members
    }

    /// A gRPC proxy in front of this member, unless the programs have none.
    pub fn proxy(&self) -> Option<Self> {
        let mut proxy = Self::spawn(&self.programs, 0, |client, metrics| {
            format!(
                "grpc-proxy start --endpoints=127.0.0.1:{} --listen-addr=127.0.0.1:{client} \
                 --advertise-client-url=127.0.0.1:{client} --metrics-addr={}",
                self.client_port,
                url(metrics)
            )
        });
        proxy.process.wait_until_ready(TIMEOUT).ok()?;
        // As in etcd, the notification need not wait for the listener of the metrics.
        let deadline = Instant::now() + TIMEOUT;
        while TcpStream::connect(("127.0.0.1", proxy.metrics_port)).is_err() {
            assert!(Instant::now() < deadline, "the proxy serves no metrics");
            thread::sleep(Duration::from_millis(10));
        }
        Some(proxy)
    }

    fn spawn(programs: &Path, peer_port: u16, arguments: impl Fn(u16, u16) -> String) -> Self {
        let directory = TempDir::new().unwrap();
        let (client_port, metrics_port) = (free_port(), free_port());
        let mut command = isolated_command(&programs.join("etcd"), directory.path());
        command.args(arguments(client_port, metrics_port).split(' '));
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
    pub fn command(&self, program: &str) -> Command {
        let mut command = isolated_command(&self.programs.join(program), self.directory.path());
        command.env("ETCDCTL_ENDPOINTS", url(self.client_port));
        command.env("ETCDCTL_DIAL_TIMEOUT", format!("{TIMEOUT:?}"));
        command.env("ETCDCTL_COMMAND_TIMEOUT", format!("{TIMEOUT:?}"));
        command
    }
}
