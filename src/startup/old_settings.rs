//! Keeps a member from taking over the data of upstream etcd 3.3 with TLS settings that would lock
//! out its clients or peers.

use super::Refusal;
use etcd_base::disk::RealDisk;
use etcd_config::{Config, Tls};
use etcd_datadir::migration::summarize;
use etcd_platform::diagnostic::{Code, Diagnostic};
use etcd_platform::net::Url;
use etcd_storage::store::Store;

/// Before the data is converted, so that etcd 3.3 can still start on it.
pub(crate) fn reject_migration(config: &Config) -> Result<(), Refusal> {
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    let Some(change) = change_of_meaning(config) else {
        return Ok(());
    };
    if Store::exists(&RealDisk, &member_dir) {
        return Ok(());
    }
    // The migration itself reports data that it cannot read.
    let stored = summarize(&RealDisk, &member_dir, &wal_dir, config.learners_max());
    let version = stored
        .ok()
        .flatten()
        .and_then(|stored| semver::Version::parse(stored.membership.version()?).ok());
    // Every cluster has version 3.0 until its leader has heard from all members.
    match version.filter(|it| it.major == 3 && (1..=3).contains(&it.minor)) {
        Some(version) => Err(Refusal::lasting(Diagnostic::critical(
            Code::InvalidSetting,
            format!("the data is that of etcd 3.{}, {change}", version.minor),
        ))),
        None => Ok(()),
    }
}

fn change_of_meaning(config: &Config) -> Option<String> {
    let settings = &config.settings;
    for (old, new) in [
        ("ca-file", "trusted-ca-file"),
        ("peer-ca-file", "peer-trusted-ca-file"),
    ] {
        let files = [old, new].map(|option| settings.text(option));
        if !files.contains(&"") && std::fs::read(files[0]).ok() != std::fs::read(files[1]).ok() {
            let [old, new] = [old, new].map(|option| settings.spelling(option));
            return Some(format!(
                "which trusts the CAs of both {old} and {new}, whereas this server only trusts the second: put all CAs into one \
                 file, and name it in both settings"
            ));
        }
    }
    let becomes_mandatory = |tls: &Tls, old, urls: &[Url]| {
        let was_optional = !tls.client_cert_auth && settings.text(old).is_empty();
        was_optional && tls.trusted_ca_file.is_some() && urls.iter().any(Url::is_tls)
    };
    let client_urls = [&config.listen.client_urls[..], &config.listen.metrics_urls].concat();
    if becomes_mandatory(&config.client_tls, "ca-file", &client_urls) {
        return Some(format!(
            "which admits clients without a certificate although {} is set, whereas this server rejects them: remove that \
             setting or, if all clients have a certificate, {}",
            settings.spelling("trusted-ca-file"),
            settings.assign("client-cert-auth", "true")
        ));
    }
    becomes_mandatory(&config.peer_tls, "peer-ca-file", &config.listen.peer_urls).then(|| {
        format!(
            "which does not verify the certificates of connecting peers, whereas this server does: {} on every member, and \
             check that etcd 3.3 works with it",
            settings.assign("peer-client-cert-auth", "true")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::startup::bootstrap::tests::config;

    #[test]
    fn settings_with_which_etcd_3_3_admits_more_clients_are_named() {
        let tls = "--listen-client-urls=https://localhost:1 --advertise-client-urls=https://localhost:1 --trusted-ca-file=LICENSE";
        for (flags, expected) in [
            ("--name=a", "without a certificate"),
            ("--client-cert-auth", ""),
            ("--ca-file=./LICENSE", ""),
            ("--ca-file=README.md", "the CAs of both"),
            (
                "--client-cert-auth --listen-peer-urls=https://localhost:2 --peer-trusted-ca-file=LICENSE",
                "connecting peers",
            ),
        ] {
            let flags = Vec::from_iter(tls.split(' ').chain(flags.split(' ')).map(str::to_owned));
            let change = change_of_meaning(&config(&flags)).unwrap_or_default();
            assert!(
                change.contains(expected) && change.is_empty() == expected.is_empty(),
                "{flags:?}: {change}"
            );
        }
    }
}
