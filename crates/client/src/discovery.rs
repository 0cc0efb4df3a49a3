//! Endpoints from DNS: the SRV records `_etcd-client-ssl._tcp` and `_etcd-client._tcp` of a domain.

use super::Error;
use etcd_platform::net::{Address, LookupError, Resolver, ServiceRecord};

/// Looks up the endpoints of a domain, encrypted ones first. `suffix` is appended to the service
/// name.
pub async fn discover_endpoints(
    resolver: &Resolver,
    domain: &str,
    suffix: &str,
) -> Result<Vec<String>, Error> {
    let found = discover_records(resolver, domain, suffix).await?;
    Ok(found.into_iter().map(|(endpoint, _)| endpoint).collect())
}

/// Looks up the endpoints of a domain together with their SRV records.
pub async fn discover_records(
    resolver: &Resolver,
    domain: &str,
    suffix: &str,
) -> Result<Vec<(String, ServiceRecord)>, Error> {
    let dash = if suffix.is_empty() { "" } else { "-" };
    let lookup = async |service: &str, scheme: &str| {
        let name = format!("_{service}{dash}{suffix}._tcp.{domain}");
        let records = resolver.service_records(&name).await?.into_iter();
        let endpoint = |record: ServiceRecord| {
            let address = Address::Tcp(record.host.clone(), record.port);
            (format!("{scheme}://{address}"), record)
        };
        Ok::<Vec<_>, LookupError>(records.map(endpoint).collect())
    };
    let (secure, plain) = tokio::join!(
        lookup("etcd-client-ssl", "https"),
        lookup("etcd-client", "http")
    );
    match (secure, plain) {
        (Err(secure), Err(plain)) => Err(Error::Local(format!(
            "dns lookup errors: {secure} and {plain}"
        ))),
        (secure, plain) => Ok([secure.unwrap_or_default(), plain.unwrap_or_default()].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endpoints_are_those_of_both_services() {
        let (resolver, server) = Resolver::of_zone(
            "_etcd-client-ssl._tcp.ex.test. SRV 0 0 1 m1.ex.test.\n\
             _etcd-client._tcp.ex.test. SRV 0 0 2 m1.ex.test.\n\
             _etcd-client-blue._tcp.ex.test. SRV 0 0 3 m2.ex.test.",
        )
        .await;
        // etcdctl 3.7.1 also keeps the trailing dot.
        assert_eq!(
            discover_endpoints(&resolver, "ex.test", "").await,
            Ok(vec![
                "https://m1.ex.test.:1".to_owned(),
                "http://m1.ex.test.:2".to_owned()
            ])
        );
        assert_eq!(
            discover_endpoints(&resolver, "ex.test", "blue").await,
            Ok(vec!["http://m2.ex.test.:3".to_owned()])
        );
        let nowhere = discover_endpoints(&resolver, "no.test", "").await;
        assert_eq!(
            nowhere.unwrap_err().to_string(),
            format!(
                "dns lookup errors: lookup _etcd-client-ssl._tcp.no.test on {server}: no such host \
                 and lookup _etcd-client._tcp.no.test on {server}: no such host"
            )
        );
    }
}
