//! The names, ports and flags with which the members of a new cluster start.

use std::path::Path;

use crate::free_port;

/// One member's part of a new cluster on loopback.
pub struct Bootstrap {
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    pub initial_cluster: String,
}

impl Bootstrap {
    /// The members `m0`, `m1` and so on, with free ports.
    pub fn cluster(size: usize) -> Vec<Self> {
        let peers = Vec::from_iter((0..size).map(|number| (format!("m{number}"), free_port())));
        let urls = peers
            .iter()
            .map(|(name, port)| format!("{name}=http://127.0.0.1:{port}"));
        let initial_cluster = Vec::from_iter(urls).join(",");
        peers
            .iter()
            .map(|(name, port)| Self::new(name, *port, &initial_cluster))
            .collect()
    }

    /// The only member of a cluster.
    pub fn alone(name: &str, peer_port: u16) -> Self {
        let cluster = format!("{name}=http://127.0.0.1:{peer_port}");
        Self::new(name, peer_port, &cluster)
    }

    pub(crate) fn new(name: &str, peer_port: u16, initial_cluster: &str) -> Self {
        Self {
            name: name.to_owned(),
            client_port: free_port(),
            peer_port,
            initial_cluster: initial_cluster.to_owned(),
        }
    }

    pub fn flags(&self, data_dir: &Path) -> Vec<String> {
        let (client, peer) = (self.client_port, self.peer_port);
        vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls=http://127.0.0.1:{client}"),
            format!("--advertise-client-urls=http://127.0.0.1:{client}"),
            format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
            format!("--initial-cluster={}", self.initial_cluster),
        ]
    }
}
