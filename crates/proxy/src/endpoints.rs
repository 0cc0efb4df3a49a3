//! Endpoint discovery through DNS SRV records.

use crate::error::ProxyError;
use etcd_cli::Flags;
use etcd_client::{Endpoint, TlsOptions, discover_records, probe};
use etcd_platform::logging::List;
use etcd_platform::net::{Resolver, ServiceRecord};

/// Endpoints that DNS lists, with their records; none without `--discovery-srv`. Unless insecure
/// ones are accepted, only those with a valid certificate count.
pub(super) async fn discover(
    flags: &Flags,
    cacert: &str,
) -> Result<Vec<(String, ServiceRecord)>, ProxyError> {
    let domain = flags.text("discovery-srv");
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let suffix = flags.text("discovery-srv-name");
    let resolver = Resolver::of_system();
    let listed = discover_records(&resolver, &domain, &suffix).await?;
    tracing::info!(
        "srv-server" = domain,
        endpoints = %List(&urls(&listed)),
        "discovered cluster from SRV"
    );
    if flags.bool("insecure-discovery") {
        return Ok(listed);
    }
    let tls = TlsOptions {
        cacert: cacert.to_owned(),
        server_name: domain.clone(),
        ..TlsOptions::default()
    };
    let tls = tls.load()?;
    let mut valid = Vec::new();
    for (url, record) in listed {
        let found = if url.starts_with("https://") {
            probe(&Endpoint::parse(&url), tls.as_deref()).await
        } else {
            Default::default()
        };
        let distrust = found
            .verification_error
            .map(|distrust| distrust.to_string());
        let unencrypted = (found.speaks_tls != Some(true)).then(|| "no TLS".to_owned());
        let unreachable = found.unreachable.map(|error| error.text);
        match unreachable.or(distrust).or(unencrypted) {
            None => valid.push((url, record)),
            Some(error) => tracing::warn!(
                "srv-server" = domain,
                endpoint = url,
                error,
                "failed to validate discovered endpoints"
            ),
        }
    }
    tracing::info!(
        "srv-server" = domain,
        endpoints = %List(&urls(&valid)),
        "using validated discovered SRV endpoints"
    );
    Ok(valid)
}

fn urls(listed: &[(String, ServiceRecord)]) -> Vec<String> {
    listed.iter().map(|(url, _)| url.clone()).collect()
}
