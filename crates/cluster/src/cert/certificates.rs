//! `etcd cert list` and `etcd cert revoke`.

use super::password;
use crate::data;
use crate::data::others;
use crate::host::settings::CLIENT_CRL;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::status::gather;
use etcd_datadir::migration::StoredMember;
use etcd_pki::{Issued, Leaf, PkiState, Stage, files, names, now, time_text};

pub(crate) fn list(host: &Host) -> Outcome {
    host.begin()?;
    let state = host.store.state()?;
    let registry = &state.registry;
    let mut rows = Vec::new();
    let mut add = |name: &str, kind: &str, status: &str, serial: &str, not_after: i64| {
        let status = if not_after < now() && status != "revoked" {
            "expired"
        } else {
            status
        };
        rows.push([name, kind, status, &time_text(not_after), serial].map(Into::into));
    };
    let active = registry.active()?.0;
    for (id, generation) in registry.before(Stage::Retired) {
        let status = if id == active { "signing" } else { "trusted" };
        let peer = (generation.stage < Stage::ClientsOnly).then_some(("peer-ca", &generation.peer));
        for (kind, chain) in peer.into_iter().chain([("client-ca", &generation.client)]) {
            let leaf = Leaf::of(chain)?;
            add(id, kind, status, &leaf.serial, leaf.not_after);
        }
    }
    for (kind, file) in [
        ("server", names::SERVER_CERT),
        ("peer", names::PEER_CERT),
        ("admin", names::ADMIN_CERT),
    ] {
        let leaf = Leaf::of(&files::read_text(&host.store.path(file))?.unwrap_or_default());
        let leaf =
            leaf.map_err(|error| format!("{file}: {error}: see systemctl status etcd-pki"))?;
        add(
            &state.own()?.details.name,
            kind,
            "auto-renewed",
            &leaf.serial,
            leaf.not_after,
        );
    }
    let mut issued: Vec<_> = registry.certificates.iter().collect();
    issued.sort_by_key(|(_, it)| (&it.name, it.not_after));
    for (serial, it) in issued {
        let status = match (registry.accepts(it), it.generation == *active) {
            (false, _) => "revoked",
            (true, false) => "old-ca",
            (true, true) => "valid",
        };
        add(&it.name, &it.kind, status, serial, it.not_after);
    }
    host.report.table(
        "certificates",
        ["name", "kind", "status", "expires", "serial"],
        rows,
    );
    Ok(())
}

pub(crate) async fn revoke(host: &Host, which: String) -> Outcome {
    host.begin()?;
    host.enrolled()?;
    // Synchronize first, because another host may have issued the certificate.
    host.announce().await?;
    let serial = which.replace(':', "").to_ascii_lowercase();
    let is_meant = |(number, it): (&String, &Issued)| *number == serial || it.name == which;
    let state = host.store.state()?;
    let meant: Vec<_> = state
        .registry
        .certificates
        .iter()
        .filter(|it| is_meant(*it))
        .collect();
    if meant.is_empty() {
        return Err(format!(
            "no application's certificate has the name or serial number {which}: see etcd cert list"
        )
        .into());
    }
    let mark_revoked = |state: &mut PkiState| {
        for (number, issued) in &mut state.registry.certificates {
            issued.revoked |= is_meant((number, issued));
        }
    };
    let what = format!("revoke the certificates of {which}");
    host.change_pki(what, mark_revoked).await?;
    host.report.field(
        "revoked",
        meant
            .iter()
            .map(|(serial, _)| (*serial).clone())
            .collect::<Vec<_>>(),
    );
    // The revocation spreads first, because only the password needs a quorum.
    let spread = Box::pin(spread_revocation(host, &which)).await;
    let Some((_, issued)) = meant.iter().find(|(_, it)| it.kind == "json") else {
        return spread;
    };
    // A dry run has not stored the revocation.
    let mut revoked = host.store.state()?;
    mark_revoked(&mut revoked);
    let replaced = Box::pin(password::revoke(host, &revoked, &issued.name)).await;
    match (spread, replaced) {
        (Err(first), Err(second)) => Err(format!("{first}\n{second}").into()),
        (spread, replaced) => spread.and(replaced),
    }
}

async fn spread_revocation(host: &Host, which: &str) -> Outcome {
    if host.is_dry_run() {
        return Ok(());
    }
    // The members are read from the local data, so that a revocation needs no quorum.
    let stored =
        data::stored(&host.service_config()?.config)?.ok_or("this host's member has no data")?;
    let replicated = host.replicate(&others(&stored)).await;
    replicated.map_err(|error| format!("{error}\nThey accept the certificate until the revocation gets there, within 15 s of their return. Repeat this command then"))?;
    confirm_rejection(host, &stored, which).await
}

/// Says which members reject a revoked certificate. Fails if one is known to ignore the CRL.
async fn confirm_rejection(host: &Host, stored: &StoredMember, which: &str) -> Outcome {
    let config = host.service_config()?.config;
    let members = stored.membership.members().filter(|it| it.is_published());
    let members = Vec::from_iter(members.cloned());
    let facts = gather(&PeerPorts::new(host, &config)?, &members).await;
    let is_unset_here = !host.store.is_crl(config.client_tls.crl_file.as_deref());
    let (mut ignoring, mut unconfirmed) = (Vec::new(), Vec::new());
    for member in &members {
        let metrics = facts.metrics_of(member.id);
        let is_ignored = metrics.and_then(|it| it.value("etcd_tls_cluster_crl_ignored"));
        if is_ignored == Some(1.0) || member.id == stored.member_id.0 && is_unset_here {
            ignoring.push(&*member.name);
        } else if is_ignored.is_none() {
            unconfirmed.push(&*member.name);
        }
    }
    let setting = format!("{CLIENT_CRL}={}", host.store.path(names::REVOKED).display());
    if !ignoring.is_empty() {
        return Err(format!(
            "the revocation is recorded, but has no effect on {}: set {setting} there, and restart the member. If the present CRL \
             lists certificates of an imported client CA, rotate that CA first",
            ignoring.join(", "),
        )
        .into());
    }
    if unconfirmed.is_empty() {
        host.report
            .line(format_args!("All members reject {which}."));
    } else {
        host.report
            .line(format_args!("The CRL of every host lists {which}."));
        host.report.note(format!(
            "could not confirm that the CRL is in use on {}: check that each was started with {setting}",
            unconfirmed.join(", ")
        ));
    }
    Ok(())
}
