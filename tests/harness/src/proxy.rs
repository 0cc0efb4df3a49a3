//! A gateway or a gRPC proxy for a test, on a free port; killed on drop.

use std::fs::{self, File};
use std::path::Path;

use tempfile::TempDir;

use crate::{Running, free_port, isolated_command, program, until};

pub struct Proxy {
    pub process: Running,
    /// `host:port` of the listener.
    pub address: String,
    _directory: TempDir,
}

impl Proxy {
    /// Starts `etcd gateway` or `etcd grpc-proxy`, and waits until it is ready.
    pub fn start(command: &str, endpoints: &str, flags: &[&str]) -> Self {
        Self::start_binary(&program("etcd"), command, endpoints, flags)
    }

    /// Like [`Self::start`], with the given `etcd` binary. The endpoints are passed in a variable,
    /// unless `flags` has `--endpoints`.
    pub fn start_binary(binary: &Path, command: &str, endpoints: &str, flags: &[&str]) -> Self {
        let directory = TempDir::new().expect("temporary directory");
        let address = format!("127.0.0.1:{}", free_port());
        let prefix = command.to_uppercase().replace('-', "_");
        let mut etcd = isolated_command(binary, directory.path());
        etcd.args([command, "start", "--listen-addr", &address]);
        if !flags.contains(&"--endpoints") {
            etcd.env(format!("ETCD_{prefix}_ENDPOINTS"), endpoints);
        }
        let log = directory.path().join("log");
        etcd.args(flags)
            .stderr(File::create(&log).expect("log file"));
        let mut process = Running(etcd.spawn().expect("etcd starts"));
        until("a proxy that is ready", || {
            let status = process.0.try_wait().expect("wait");
            let log = fs::read_to_string(&log).expect("log file");
            assert_eq!(status, None, "{command} has ended: {log}");
            log.contains("ready to proxy client requests") || log.contains("started gRPC proxy")
        });
        Self {
            process,
            address,
            _directory: directory,
        }
    }
}
