//! Three hosts with TLS, and what an operator and the clients can see of them.

use std::cell::Cell;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_harness::{TIMEOUT, until};
use etcd_platform::systemd::{STATUS_WORDS_MAX, word_count};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value;

use crate::setup::host::{Host, SETTINGS, text};
use crate::setup::network::{Namespace, SUBNET};
use crate::setup::token;

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Without these capabilities, the modes of files apply to root as to any owner.
const AS_MEMBER: &str = "setpriv --bounding-set=-dac_override,-dac_read_search";
const TUNING: &str = "ETCD_QUOTA_BACKEND_BYTES=2147483648\nETCD_ELECTION_TIMEOUT=1000";
const URLS: [(&str, u16); 4] = [
    ("ETCD_LISTEN_CLIENT_URLS", 2379),
    ("ETCD_ADVERTISE_CLIENT_URLS", 2379),
    ("ETCD_LISTEN_PEER_URLS", 2380),
    ("ETCD_INITIAL_ADVERTISE_PEER_URLS", 2380),
];
/// Each host moves between two addresses, which differ by this number.
const ADDRESS_STEP: u8 = 10;

pub struct Cluster {
    pub hosts: [Host; 3],
    pub is_managed: bool,
    namespaces: [Namespace; 3],
    addresses: [Cell<u8>; 3],
    /// Every status line of each member. An empty one marks a restart.
    statuses: [Arc<Mutex<Vec<String>>>; 3],
    ids: Vec<u64>,
    /// The `ETCDCTL_*` variables for TLS.
    credentials: Vec<(&'static str, String)>,
}

impl Cluster {
    /// With certificates of its own, each of which is valid for both addresses of its host.
    pub fn manual(switch: &Namespace) -> Self {
        let mut cluster = Self::new(switch);
        let authorities = ["client", "peer"].map(|name| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        });
        let list = NAMES.iter().zip(1..);
        let list = list.map(|(name, number)| format!("{name}=https://{SUBNET}{number}:2380"));
        let list = Vec::from_iter(list).join(",");
        for (host, number) in cluster.hosts.iter().zip(1..) {
            fs::create_dir(host.path("etc/etcd/tls")).unwrap();
            let write = |variable: &str, pem: String| {
                let path = host.path(&format!("etc/etcd/tls/{}", variable.to_lowercase()));
                fs::write(&path, pem).unwrap();
                host.assign(&format!("ETCD_{variable}_FILE"), path.to_str());
            };
            for (side, authority) in ["", "PEER_"].iter().zip(&authorities) {
                let names = [number, number + ADDRESS_STEP].map(|it| format!("{SUBNET}{it}"));
                let (params, key) = (CertificateParams::new(names), KeyPair::generate().unwrap());
                let certificate = params.unwrap().signed_by(&key, authority).unwrap();
                write(&format!("{side}CERT"), certificate.pem());
                write(&format!("{side}KEY"), key.serialize_pem());
            }
            write("PEER_TRUSTED_CA", authorities[1].pem());
            for (name, port) in URLS {
                host.assign(name, Some(&format!("https://{SUBNET}{number}:{port}")));
            }
            host.set(&format!("ETCD_INITIAL_CLUSTER={list}"));
            host.systemctl("start etcd");
        }
        cluster.add_credential("ETCDCTL_CACERT", authorities[0].pem());
        cluster.with_keys()
    }

    /// As `etcd cluster` sets it up.
    pub fn managed(switch: &Namespace) -> Self {
        let mut cluster = Self::new(switch);
        cluster.is_managed = true;
        let first = cluster.hosts[0].etcd(&format!("cluster init --address {SUBNET}1"));
        for (host, number) in cluster.hosts[1..].iter().zip(2..) {
            let token = token(&first);
            host.etcd(&format!("cluster join {token} --address {SUBNET}{number}"));
        }
        for (variable, name) in [
            ("ETCDCTL_CACERT", "ca.crt"),
            ("ETCDCTL_CERT", "admin.crt"),
            ("ETCDCTL_KEY", "admin.key"),
        ] {
            let path = cluster.hosts[0].path("etc/etcd/pki/cluster").join(name);
            cluster.add_credential(variable, fs::read_to_string(path).unwrap());
        }
        cluster.with_keys()
    }

    fn new(switch: &Namespace) -> Self {
        let namespaces = [1, 2, 3].map(|number| switch.host(number));
        let hosts = [0, 1, 2].map(|at| {
            let mut host = Host::new(NAMES[at]);
            host.prefix = namespaces[at].prefix();
            host.prefix.push("env".to_owned());
            host.prefix.push(format!("MEMBER_PREFIX={AS_MEMBER}"));
            host.set(TUNING);
            // With random ports, a seed would not repeat its mistake.
            for (name, port) in &URLS[..3] {
                host.assign(name, Some(&format!("http://127.0.0.1:{port}")));
            }
            let unit = format!(
                "[Service]\nType=notify\nEnvironmentFile={}\nWorkingDirectory={}\nEnvironment=DATA_RECORD_FILE={}\nExecStart=/absent/etcd\n",
                host.path(SETTINGS).display(),
                host.path("").display(),
                host.path("run/data.json").display()
            );
            fs::write(host.path("etcd.service"), unit).unwrap();
            host
        });
        Self {
            statuses: hosts.each_ref().map(record_statuses),
            hosts,
            is_managed: false,
            namespaces,
            addresses: [1, 2, 3].map(Cell::new),
            ids: Vec::new(),
            credentials: Vec::new(),
        }
    }

    /// A copy, which no mistake touches.
    fn add_credential(&mut self, variable: &'static str, pem: String) {
        let path = self.hosts[0].path(variable);
        fs::write(&path, pem).unwrap();
        self.credentials
            .push((variable, path.display().to_string()));
    }

    fn with_keys(mut self) -> Self {
        self.hosts.iter().for_each(Host::wait_ready);
        for put in ["kept yes", &format!("large {}", "x".repeat(20_000))] {
            retry(|| self.etcdctl(0, &format!("put {put}"))).unwrap();
        }
        let members = self.members(0).unwrap();
        let id = |name: &&str| members.iter().find(|it| it["name"] == *name)?["ID"].as_u64();
        self.ids = NAMES.iter().map(|name| id(name).unwrap()).collect();
        for host in 0..3 {
            // The check takes the size of the data from the last checkpoint.
            self.restart(host);
            self.await_member(host).unwrap();
            assert_eq!(self.check(host), [Value::Null; 0]);
        }
        self
    }

    /// Gives a host its other address, and returns that.
    pub fn move_host(&self, host: usize) -> String {
        let number = (self.addresses[host].get() + ADDRESS_STEP) % (2 * ADDRESS_STEP);
        self.addresses[host].set(number);
        self.namespaces[host].set_address(number);
        format!("{SUBNET}{number}")
    }

    pub fn check(&self, host: usize) -> Vec<Value> {
        let host = &self.hosts[host];
        // A member that is about to listen would compete with the check for its ports.
        let is_starting =
            || host.systemctl("show --value --property ActiveState etcd") == "activating\n";
        let deadline = Instant::now() + Duration::from_secs(5);
        while is_starting() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(100));
        }
        let arguments = format!(
            "{AS_MEMBER} {} config check -w json --unit={}",
            env!("CARGO_BIN_EXE_etcd"),
            host.path("etcd.service").display()
        );
        let output = host.command("env", &arguments).output().unwrap();
        let report = serde_json::from_slice::<Value>(&output.stdout);
        let report = report.unwrap_or_else(|_| panic!("{}", text(&output)));
        report["problems"].as_array().unwrap().clone()
    }

    /// Takes a step of a fix.
    pub fn take(&self, host: usize, step: &Value) -> Result<(), String> {
        let Some(words) = step["command"].as_array() else {
            let host = &self.hosts[host];
            assert_eq!(step["file"].as_str(), host.path(SETTINGS).to_str());
            let (name, value) = (step["setting"].as_str().unwrap(), step["value"].as_str());
            let count = || {
                let variables = etcd_config::variables(host.settings().as_bytes()).unwrap();
                let listeners = variables.iter().filter(|it| it.0.contains("LISTEN"));
                listeners.flat_map(|it| it.1.matches("http:")).count()
            };
            let before = count();
            host.assign(name, value);
            assert!(count() <= before, "{step}");
            return Ok(());
        };
        let words = words.iter().map(|word| match word.as_str().unwrap() {
            "etcd" if *word == words[0] => env!("CARGO_BIN_EXE_etcd"),
            "etcdctl" => env!("CARGO_BIN_EXE_etcdctl"),
            word => word,
        });
        let mut command = self.hosts[host].command("env", "");
        if step["command"][0] != "etcd" {
            command.envs(self.credentials.iter().cloned());
        }
        stdout(command.args(words)).map(drop)
    }

    pub fn restart(&self, host: usize) {
        self.hosts[host].systemctl("stop etcd");
        self.statuses[host].lock().unwrap().push(String::new());
        self.hosts[host].systemctl("start etcd");
    }

    /// The agent rewrites damaged TLS files, so undoing the damage would compete with it.
    pub fn restart_agent(&self, host: usize) {
        self.hosts[host].systemctl("restart etcd-pki.service");
        until("the agent's repair", || self.check(host).is_empty());
    }

    /// Waits until the member is connected to both others in both directions, and they take writes.
    pub fn await_member(&self, host: usize) -> Result<(), String> {
        let state = || self.hosts[host].systemctl("show --value --property ActiveState etcd");
        let status = || self.statuses[host].lock().unwrap().last().unwrap().clone();
        retry(|| match status() {
            _ if state() == "failed\n" => Ok(Err(format!("the start fails: {}", status()))),
            status if status.contains(" 3/3 healthy") => Ok(Ok(())),
            status => Err(format!("the member is not healthy: {status}")),
        })??;
        retry(|| self.etcdctl((host + 1) % 3, "put written yes")).map(drop)
    }

    /// Reads the key from another host, at the URL that the cluster has stored for the member.
    pub fn await_clients(&self, host: usize) -> Result<(), String> {
        let other = (host + 1) % 3;
        retry(|| {
            let members = self.members(other)?;
            let own = members.iter().find(|it| it["ID"] == self.ids[host]);
            let url = own.ok_or("it is no member")?["clientURLs"][0].as_str();
            let value = self.etcdctl_at(other, url.unwrap(), "get kept --print-value-only")?;
            (value == "yes\n")
                .then_some(())
                .ok_or(format!("the key has the value {value:?}"))
        })
    }

    pub fn assert_short_statuses(&self) {
        for statuses in &self.statuses {
            for status in &*statuses.lock().unwrap() {
                assert!(word_count(status) <= STATUS_WORDS_MAX, "{status}");
            }
        }
    }

    fn members(&self, host: usize) -> Result<Vec<Value>, String> {
        let list: Value =
            serde_json::from_str(&self.etcdctl(host, "member list -w json")?).unwrap();
        Ok(list["members"].as_array().unwrap().clone())
    }

    /// For a host without a mistake, and its own member.
    fn etcdctl(&self, host: usize, arguments: &str) -> Result<String, String> {
        let settings = etcd_config::variables(self.hosts[host].settings().as_bytes()).unwrap();
        let url = settings
            .iter()
            .rfind(|it| it.0 == "ETCD_ADVERTISE_CLIENT_URLS");
        self.etcdctl_at(host, &url.unwrap().1, arguments)
    }

    fn etcdctl_at(&self, host: usize, url: &str, arguments: &str) -> Result<String, String> {
        let arguments = format!("--endpoints={url} {arguments}");
        let mut command = self.hosts[host].command(env!("CARGO_BIN_EXE_etcdctl"), &arguments);
        stdout(command.envs(self.credentials.iter().cloned()))
    }
}

fn stdout(command: &mut Command) -> Result<String, String> {
    let output: Output = command.output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(format!("a command fails: {}", text(&output)))
    }
}

fn retry<T>(attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + TIMEOUT / 2;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}

fn record_statuses(host: &Host) -> Arc<Mutex<Vec<String>>> {
    let socket = UnixDatagram::bind(host.path("run/notify")).unwrap();
    let statuses = Arc::new(Mutex::new(Vec::new()));
    let recorded = statuses.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length) = socket.recv(&mut buffer) {
            let message = String::from_utf8_lossy(&buffer[..length]);
            let lines = message.lines().filter_map(|it| it.strip_prefix("STATUS="));
            recorded.lock().unwrap().extend(lines.map(str::to_owned));
        }
    });
    statuses
}
