//! Finds the node ports and cluster IPs that a plan would give to two services.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use memchr::memmem;
use prost::Message;
use serde::Deserialize;

use super::super::plan::{Difference, RestorePlan};
use super::object::decode;
use crate::past::{Pager, Readable, Registry, Selector};
use etcd_base::go::{escape_controls, quote};
use etcd_client::Error;
use etcd_platform::diagnostic::shell_word;

const SERVICES: &str = "services/specs/";

#[derive(Message, Deserialize)]
struct Service {
    #[prost(message, optional, tag = "2")]
    spec: Option<ServiceSpec>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    ports: Vec<ServicePort>,
    #[prost(btree_map = "string, string", tag = "2")]
    selector: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    #[prost(int32, tag = "12")]
    health_check_node_port: i32,
    #[prost(string, repeated, tag = "18")]
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServicePort {
    #[prost(int32, tag = "5")]
    node_port: i32,
}

/// Whether a pair is a service without a selector, whose endpoints no controller keeps.
pub(super) fn lacks_selector(key: &[u8], value: &[u8]) -> bool {
    memmem::find(key, SERVICES.as_bytes()).is_some()
        && decode::<Service>(value)
            .is_some_and(|it| it.spec.unwrap_or_default().selector.is_empty())
}

/// The node ports and cluster IPs of a service. An encrypted one shows none.
fn addresses(value: &[u8]) -> BTreeSet<String> {
    let spec = decode::<Service>(value)
        .and_then(|it| it.spec)
        .unwrap_or_default();
    let ports = spec.ports.iter().map(|port| port.node_port);
    let ports = ports
        .chain([spec.health_check_node_port])
        .map(|port| port.to_string());
    let all = ports.chain(spec.cluster_ips).chain([spec.cluster_ip]);
    all.filter(|it| !["", "0", "None"].contains(&it.as_str()))
        .collect()
}

/// The ports and addresses that the plan gives to a service which lacks them.
pub(in crate::ctl::restore) fn added(plan: &RestorePlan, registry: &Registry) -> BTreeSet<String> {
    let services = registry.key(SERVICES);
    let puts = plan
        .differences
        .iter()
        .filter(|it| it.is_put() && it.key().starts_with(&services));
    let added = puts.flat_map(|put| {
        let before = put.seen.as_ref().map(|it| addresses(&it.value));
        &addresses(&put.value()) - &before.unwrap_or_default()
    });
    added.collect()
}

/// Why the plan's services must not be written. `allowed`: the ports and addresses that the user
/// has confirmed.
pub(in crate::ctl::restore) async fn duplicates(
    cluster: &impl Readable,
    plan: &RestorePlan,
    registry: &Registry,
    allowed: &[String],
) -> Result<Option<String>, Error> {
    let services = Selector::prefix(registry.key(SERVICES));
    let puts = plan
        .differences
        .iter()
        .filter(|it| it.is_put() && services.contains(it.key()));
    let (mut holders, added) = (BTreeMap::<String, Vec<Bytes>>::new(), added(plan, registry));
    for put in puts {
        for address in addresses(&put.value()) {
            holders.entry(address).or_default().push(put.key().clone());
        }
    }
    holders.retain(|address, _| added.contains(address) && !allowed.contains(address));
    if holders.is_empty() {
        return Ok(None);
    }
    let mut current = Pager::new(cluster, &services);
    while let Some(service) = current.next().await? {
        if !plan.find(&service.key).is_some_and(Difference::is_write) {
            for address in addresses(&service.value) {
                holders
                    .entry(address)
                    .and_modify(|keys| keys.push(service.key.clone()));
            }
        }
    }
    holders.retain(|_, keys| keys.len() > 1);
    let listed = holders.iter().map(|(address, keys)| {
        let names = Vec::from_iter(keys.iter().map(|key| quote(&key[services.key.len()..])));
        format!(
            "{} ({})",
            escape_controls(address.as_bytes()),
            names.join(" and ")
        )
    });
    let names = Vec::from_iter(holders.keys().map(String::as_str)).join(",");
    Ok((!holders.is_empty()).then(|| format!(
        "services would share the node port or cluster IP {}. Give the other service a new one first, or add --allow-duplicate={}",
        Vec::from_iter(listed).join(", "),
        shell_word(&names)
    )))
}

/// Whether the plan writes a service whose ports and addresses cannot be compared.
pub(in crate::ctl::restore) fn has_encrypted_service(
    plan: &RestorePlan,
    registry: &Registry,
) -> bool {
    let services = registry.key(SERVICES);
    let mut puts = plan.differences.iter().filter(|it| it.is_put());
    puts.any(|it| it.key().starts_with(&services) && decode::<Service>(&it.value()).is_none())
}
