//! Hosts with addresses of their own: network namespaces on one bridge, which need no privileges.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use etcd_harness::Running;

pub const SUBNET: &str = "10.77.0.";

/// It lasts as long as its process, which ends with the test.
pub struct Namespace(Running);

impl Namespace {
    /// The namespace with the bridge. Returns `None` if this machine does not allow it.
    pub fn switch() -> Option<Self> {
        let switch = Self::hold(&[], "--map-root-user --net")?;
        let script = "ip link add name switch type bridge && ip link set switch up && \
                      ip link add name near type veth peer name far && command -v setpriv";
        switch.sh(script).then_some(switch)
    }

    /// A host on this switch, whose address ends with `number`.
    pub fn host(&self, number: u8) -> Self {
        let host = Self::hold(&self.prefix(), "--net").unwrap();
        assert!(self.sh(&format!(
            "ip link add name port{number} type veth peer name eth0 netns {} && \
             ip link set port{number} master switch up",
            host.0.0.id()
        )));
        assert!(host.sh("ip link set lo up && ip link set eth0 up"));
        host.set_address(number);
        host
    }

    pub fn set_address(&self, number: u8) {
        assert!(self.sh(&format!(
            "ip -4 address flush dev eth0 && ip address add {SUBNET}{number}/24 dev eth0"
        )));
    }

    /// The words in front of a command that is to run inside.
    pub fn prefix(&self) -> Vec<String> {
        let enter = format!(
            "nsenter --target={} --user --net --preserve-credentials",
            self.0.0.id()
        );
        enter.split(' ').map(str::to_owned).collect()
    }

    fn hold(prefix: &[String], options: &str) -> Option<Self> {
        let mut command = Command::new("env");
        command.args(prefix).arg("unshare").args(options.split(' '));
        command.args(["sh", "-c", "echo entered; read -r end"]);
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Running(piped.spawn().ok()?);
        let mut lines = BufReader::new(process.0.stdout.take()?).lines();
        lines.next().map(|_| Self(process))
    }

    fn sh(&self, script: &str) -> bool {
        let mut command = Command::new("env");
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        let output = command.args(self.prefix()).args(["sh", "-c", script]);
        output.output().unwrap().status.success()
    }
}
