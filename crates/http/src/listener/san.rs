//! Verifies that another member connects from the host its certificate was issued for.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rustls::pki_types::{CertificateDer, ServerName};

use etcd_base::go::quote;
use etcd_platform::net::{LookupError, Resolver};
use etcd_platform::tls::{Certificate, Malformed, VerificationError};

/// How long a lookup runs alone. Most certificates match early, so starting all lookups at once
/// would waste queries and sockets.
const LOOKUP_HEAD_START: Duration = Duration::from_millis(50);

/// Why a certificate is not valid for the address that a client connects from. The texts are
/// etcd's.
#[derive(Debug, thiserror::Error)]
pub enum ClientAddressError {
    #[error("x509: {0}")]
    Malformed(Malformed),
    /// The certificate has only other IP addresses.
    #[error("x509: {0}")]
    OtherAddresses(VerificationError),
    #[error(
        "tls: \"{client}\" does not match any of DNSNames [{}]{}",
        Vec::from_iter(names.iter().map(quote)).join(" "),
        lookup_failure.as_ref().map(|error| format!(" ({error})")).unwrap_or_default()
    )]
    OtherNames {
        client: IpAddr,
        names: Vec<String>,
        lookup_failure: Option<LookupError>,
    },
}

/// Matches the address of a client against the addresses and host names in its certificate. A
/// certificate with neither is valid everywhere.
pub async fn verify_client_address(
    certificate: &CertificateDer<'_>,
    client: IpAddr,
) -> Result<(), ClientAddressError> {
    let client = client.to_canonical();
    let certificate = Certificate::parse(certificate).map_err(ClientAddressError::Malformed)?;
    if certificate.has_source_address(client) || certificate.hosts().is_empty() {
        return Ok(());
    }
    let names: Vec<_> = certificate.dns_names().collect();
    if names.is_empty() {
        let checked = certificate.check_host(&ServerName::from(client));
        return checked.map_err(ClientAddressError::OtherAddresses);
    }
    match resolves_to(&Resolver::of_system(), &names, client).await {
        Ok(true) => Ok(()),
        outcome => Err(ClientAddressError::OtherNames {
            client,
            names: names.into_iter().map(str::to_owned).collect(),
            lookup_failure: outcome.err(),
        }),
    }
}

/// Whether DNS knows the address by one of these names. Wildcards match only names found by reverse
/// lookup. Letter case is ignored, where etcd requires the same case.
async fn resolves_to(
    resolver: &Resolver,
    names: &[&str],
    address: IpAddr,
) -> Result<bool, LookupError> {
    let matches = |found: &String| {
        let found = found.to_ascii_lowercase();
        names.iter().any(|name| match name.strip_prefix("*.") {
            Some(domain) => found.ends_with(&format!(".{}", domain.to_ascii_lowercase())),
            None => found.eq_ignore_ascii_case(name),
        })
    };
    let mut hosts = names.to_vec();
    hosts.retain(|name| !name.starts_with("*."));
    // The reverse lookup has the number 0.
    let look_up = |number: usize| {
        let (host, matches) = (number.checked_sub(1).map(|at| hosts[at]), &matches);
        async move {
            let outcome = match host {
                None => resolver
                    .names(address)
                    .await
                    .map(|found| found.iter().any(matches)),
                Some(host) => resolver
                    .addresses(host)
                    .await
                    .map(|found| found.contains(&address)),
            };
            (number, outcome)
        }
    };
    let (mut waiting, mut running) = (0..=hosts.len(), FuturesUnordered::new());
    let mut last_failure: Option<(usize, LookupError)> = None;
    loop {
        running.extend(waiting.next().map(&look_up));
        match tokio::time::timeout(LOOKUP_HEAD_START, running.next()).await {
            Ok(Some((_, Ok(true)))) => return Ok(true),
            Ok(Some((number, Err(reason)))) => {
                last_failure = last_failure.max(Some((number, reason)))
            }
            Ok(None) => return last_failure.map_or(Ok(false), |(_, reason)| Err(reason)),
            Ok(Some((_, Ok(false)))) | Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_client_address_must_match_the_certificate() {
        let verify = async |hosts: &[&str]| {
            let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
            let made = rcgen::generate_simple_self_signed(hosts).unwrap();
            let verified = verify_client_address(made.cert.der(), [127, 0, 0, 1].into()).await;
            verified.map_err(|error| error.to_string())
        };
        assert_eq!(verify(&[]).await, Ok(()));
        assert_eq!(verify(&["10.0.0.1", "127.0.0.1"]).await, Ok(()));
        let error = "x509: certificate is valid for 10.0.0.1, not 127.0.0.1";
        assert_eq!(verify(&["10.0.0.1"]).await, Err(error.to_owned()));
    }

    /// In turn, these lookups would take longer than ten minutes.
    #[tokio::test]
    async fn lookups_that_hang_do_not_hold_up_the_one_that_matches() {
        let (resolver, _) = Resolver::of_zone(
            "2.2.0.10.in-addr.arpa. HANG\n\
             gone.ex.test. HANG\n\
             gone.ex.test.search.test. HANG\n\
             two.ex.test. A 10.0.2.2",
        )
        .await;
        let names = [&["gone.ex.test"; 30][..], &["two.ex.test"]].concat();
        let found = resolves_to(&resolver, &names, [10, 0, 2, 2].into());
        let found = tokio::time::timeout(Duration::from_secs(60), found).await;
        assert_eq!(found, Ok(Ok(true)));
    }

    #[tokio::test]
    async fn the_client_address_may_be_written_as_a_dns_name() {
        let mut params = rcgen::CertificateParams::default();
        params.subject_alt_names = vec![rcgen::SanType::DnsName("127.0.0.1".try_into().unwrap())];
        let made = params.self_signed(&rcgen::KeyPair::generate().unwrap());
        let verified =
            verify_client_address(made.as_ref().unwrap().der(), [127, 0, 0, 1].into()).await;
        verified.unwrap();
    }

    #[tokio::test]
    async fn names_are_looked_up_in_both_directions() {
        let (resolver, server) = Resolver::of_zone(
            "1.2.0.10.in-addr.arpa. PTR one.ex.test.\n\
             two.ex.test. A 10.0.2.2\n\
             two.ex.test. AAAA 2001:db8::2\n\
             other.ex.test. A 10.0.2.9",
        )
        .await;
        let resolves = async |names: &[&str], last: u8| {
            resolves_to(&resolver, names, [10, 0, 2, last].into()).await
        };
        let newer = "2001:db8::2".parse().unwrap();
        assert_eq!(
            resolves_to(&resolver, &["two.ex.test"], newer).await,
            Ok(true)
        );
        assert_eq!(
            resolves(&["other.ex.test", "one.ex.test"], 1).await,
            Ok(true)
        );
        assert_eq!(resolves(&["*.ex.test"], 1).await, Ok(true));
        assert_eq!(resolves(&["*.EX.test"], 1).await, Ok(true));
        assert_ne!(resolves(&["*", "*x.test"], 1).await, Ok(true));
        assert_eq!(resolves(&["two.ex.test"], 2).await, Ok(true));
        assert_eq!(resolves(&["other.ex.test"], 1).await, Ok(false));
        let error = format!("lookup 10.0.2.2 on {server}: no such host");
        assert_eq!(
            resolves(&["*.ex.test"], 2).await.unwrap_err().to_string(),
            error
        );
    }
}
