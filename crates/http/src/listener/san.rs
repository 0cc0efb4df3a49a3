//! Verifies that another member connects from the host its certificate was issued for.

use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, ServerName};

use etcd_base::go::quote;
use etcd_platform::net::Resolver;
use etcd_platform::tls::Certificate;

/// Matches the address of a client against the addresses and host names in its certificate. A certificate with neither
/// is valid everywhere. Error texts are etcd's.
pub(super) async fn verify_client_address(
    certificate: &CertificateDer<'_>,
    client: IpAddr,
) -> Result<(), String> {
    let client = client.to_canonical();
    let certificate =
        Certificate::parse(certificate).map_err(|reason| format!("x509: {reason}"))?;
    let Err(mismatch) = certificate.check_host(&ServerName::from(client)) else {
        return Ok(());
    };
    let hosts = certificate.hosts();
    let names: Vec<_> = hosts
        .iter()
        .filter(|host| host.parse::<IpAddr>().is_err())
        .map(String::as_str)
        .collect();
    if names.is_empty() {
        return if hosts.is_empty() {
            Ok(())
        } else {
            Err(format!("x509: {mismatch}"))
        };
    }
    let outcome = match Resolver::of_system() {
        Ok(resolver) => resolves_to(&resolver, &names, client).await,
        Err(reason) => Err(reason),
    };
    let failure = match outcome {
        Ok(true) => return Ok(()),
        Ok(false) => String::new(),
        Err(reason) => format!(" ({reason})"),
    };
    let names: Vec<_> = names.into_iter().map(quote).collect();
    Err(format!(
        "tls: \"{client}\" does not match any of DNSNames [{}]{failure}",
        names.join(" ")
    ))
}

/// Whether DNS knows the address by one of these names. Wildcards match only names found by reverse lookup.
async fn resolves_to(resolver: &Resolver, names: &[&str], address: IpAddr) -> Result<bool, String> {
    let matches = |found: &String| {
        names.iter().any(|name| match name.strip_prefix('*') {
            Some(domain) => found.ends_with(domain),
            None => found == name,
        })
    };
    let found = resolver.names(address).await;
    let mut outcome = found.map(|found| found.iter().any(matches));
    if outcome == Ok(true) {
        return outcome;
    }
    for name in names.iter().filter(|name| !name.starts_with('*')) {
        match resolver.addresses(name).await {
            Ok(found) if found.contains(&address) => return Ok(true),
            Ok(_) => {}
            Err(reason) => outcome = Err(reason),
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_client_address_must_match_the_certificate() {
        let verify = async |hosts: &[&str]| {
            let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
            let made = rcgen::generate_simple_self_signed(hosts).unwrap();
            verify_client_address(made.cert.der(), [127, 0, 0, 1].into()).await
        };
        assert_eq!(verify(&[]).await, Ok(()));
        assert_eq!(verify(&["10.0.0.1", "127.0.0.1"]).await, Ok(()));
        let error = "x509: certificate is valid for 10.0.0.1, not 127.0.0.1";
        assert_eq!(verify(&["10.0.0.1"]).await, Err(error.to_owned()));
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
        assert_eq!(resolves(&["two.ex.test"], 2).await, Ok(true));
        assert_eq!(resolves(&["other.ex.test"], 1).await, Ok(false));
        let error = format!("lookup 10.0.2.2 on {server}: no such host");
        assert_eq!(resolves(&["*.ex.test"], 2).await, Err(error));
    }
}
