//! `etcd cert rotate-ca`. The stages are those of `etcd_pki`'s rotation.

use super::enrollment::{are_active, generate_authorities};
use crate::arguments::Rotate;
use crate::data;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::status::gather;
use etcd_pki::{Authority, ClusterMember, PkiState, Registry, Stage, now, time_text};

/// A rotation within this time of the last one is taken for a repetition of that command.
const REPETITION_SECONDS: i64 = 3600;

pub(crate) async fn run(host: &Host, options: Rotate) -> Outcome {
    host.begin()?;
    let supplied = options.authorities.import(host)?;
    // Check the clocks first, because the time decides which CAs and certificates count as valid.
    let clocks = Box::pin(etcd_pki::check_clock(&host.store.state()?, now())).await?;
    let members = if host.store.state()?.check_unexpired(now()).is_ok() {
        host.trust_only_members().await?
    } else {
        Box::pin(host.trust_only_stored_members(options.force)).await?
    };

    let state = host.store.state()?;
    let mut preview = state.clone();
    if !options.finish && needs_generation(host, &state, supplied.as_ref(), options.again)? {
        if supplied.is_none() && state.client_authority()?.is_intermediate() {
            host.report.note("your own CAs are replaced with generated ones; see --peer-ca-cert to keep your root");
        }
        let authorities = supplied.map_or_else(generate_authorities, Ok)?;
        preview.add_generation(&authorities, options.force, now())?;
        require_valid(&preview.registry, &clocks)?;
        host.step("add the new CAs", async {
            Ok(host.store.update(now(), |state| {
                state
                    .add_generation(&authorities, options.force, now())
                    .map(drop)
            })?)
        })
        .await?;
    }
    loop {
        let registry = if host.is_dry_run() {
            preview.registry.clone()
        } else {
            host.store.state()?.registry
        };
        let step = next_step(&registry, &options)?;
        if options.finish && !options.force && matches!(step, Some((_, Stage::Retired))) {
            Box::pin(require_deployed(host, &registry)).await?;
        }
        if step.is_some() {
            require_valid(&registry, &clocks)?;
        }
        if !host.is_dry_run() {
            host.replicate_or_advise(&members).await?;
        }
        let Some(step) = step else {
            let state = if host.is_dry_run() {
                preview
            } else {
                host.store.state()?
            };
            return conclude(host, &state, &members);
        };
        let what = match step.1 {
            Stage::Trusted | Stage::Active => "issue the members' certificates from the new CAs",
            Stage::ClientsOnly => "stop trusting the old peer CA",
            Stage::Retired => "stop trusting the old client CA",
        };
        preview.rotate(&step);
        host.step(what, async {
            Ok(host.store.update(now(), |state| Ok(state.rotate(&step)))?)
        })
        .await?;
    }
}

/// Fails unless the newest CAs are valid by each of the clocks. Otherwise a host would keep its old
/// certificates.
fn require_valid(registry: &Registry, clocks: &[(String, i64)]) -> Outcome {
    let newest = registry.generations.values().next_back();
    let own = ("this host".to_owned(), now());
    match clocks.iter().chain([&own]).find(|(_, time)| newest.is_some_and(|it| !it.is_valid(*time))) {
        Some((name, time)) => Err(format!(
            "the new CAs are not valid at {}, the time of {name}: correct the clocks, or run etcd cert rotate-ca with other CAs",
            time_text(*time)
        )
        .into()),
        None => Ok(()),
    }
}

fn needs_generation(
    host: &Host,
    state: &PkiState,
    supplied: Option<&(Authority, Authority)>,
    again: bool,
) -> Outcome<bool> {
    let registry = &state.registry;
    let (_, newest) = registry
        .generations
        .last_key_value()
        .ok_or("the PKI has no CA")?;
    if let Some(supplied) = supplied {
        let is_newest =
            supplied.0.is_first_in(&newest.peer) && supplied.1.is_first_in(&newest.client);
        return Ok(!are_active(state, supplied)? && !is_newest);
    }
    let is_recent = (0..REPETITION_SECONDS).contains(&(now() - newest.created))
        && registry.generations.len() > 1;
    let is_unfinished = registry.next_rotation_step().is_some();
    // A host that was removed after the last rotation began may have those keys.
    let is_repetition = !again
        && newest.is_valid(now())
        && newest.removed_hosts == registry.removed_hosts()
        && (is_recent || is_unfinished);
    if is_repetition && !is_unfinished {
        host.report.note(format!(
            "the CAs were rotated at {}; to rotate them once more, pass --again",
            time_text(newest.created)
        ));
    }
    Ok(!is_repetition)
}

fn next_step(registry: &Registry, options: &Rotate) -> Outcome<Option<(String, Stage)>> {
    if let Some(step) = registry.next_rotation_step() {
        return Ok(Some(step));
    }
    let (active, _) = registry.active()?;
    if registry.before(Stage::Retired).count() == 1 {
        return Ok(None);
    }
    let awaiting = awaiting(registry);
    if options.finish && !options.force && !awaiting.is_empty() {
        let commands = awaiting.join("\n    ");
        return Err(format!("applications would lose access. Reissue and deploy their credentials, or pass --force:\n    {commands}").into());
    }
    // Only the operator knows whether reissued credentials have been deployed.
    let is_in_use = registry
        .generations_in_use(now())
        .iter()
        .any(|id| *id != active);
    Ok((options.finish || !is_in_use).then(|| (active.clone(), Stage::Retired)))
}

/// Fails if the clients of a member still present a certificate of an old CA.
async fn require_deployed(host: &Host, registry: &Registry) -> Outcome {
    let config = host.service_config()?.config;
    let stored = data::stored(&config)?.ok_or("this host's member has no data")?;
    let members = Vec::from_iter(stored.membership.members().cloned());
    let facts = gather(&PeerPorts::new(host, &config)?, &members).await;
    let (active, mut found) = (registry.active()?.0, Vec::new());
    for member in &members {
        if facts.metrics_of(member.id).is_none() {
            host.report.warn(format!(
                "member {} does not report which certificates its clients present",
                member.name
            ));
        }
        let labels = |name| {
            facts.metrics_of(member.id).into_iter().flat_map(move |it| {
                it.active_labels("etcd_tls_superseded_certificate_in_use", name)
            })
        };
        for (serial, certain) in labels("serial").zip(labels("certain")) {
            let Some(issued) = registry
                .certificates
                .get(&serial)
                .filter(|it| it.generation != *active)
            else {
                continue;
            };
            let which = format!(
                "{} at member {}, serial number {serial}",
                issued.name, member.name
            );
            if certain == "false" {
                host.report.warn(format!("{which}, was in use recently: it can only reconnect if its new credentials are deployed"));
            } else {
                found.push(format!("\n    {which}"));
            }
        }
    }
    if found.is_empty() {
        return Ok(());
    }
    Err(format!("applications still present certificates of the old CA. Restart them with their new credentials; if you have, pass --force:{}", found.concat()).into())
}

/// The commands that reissue the certificates of old CAs.
fn awaiting(registry: &Registry) -> Vec<String> {
    let awaiting = registry.awaiting_reissue(now()).into_iter();
    awaiting
        .map(|it| format!("etcd cert issue {} --for {}", it.name, it.kind))
        .collect()
}

fn conclude(host: &Host, state: &PkiState, members: &[ClusterMember]) -> Outcome {
    let registry = &state.registry;
    let is_finished = registry.before(Stage::Retired).count() == 1;
    let report = &host.report;
    report.field("finished", is_finished);
    report.field("reissue", awaiting(registry));
    if !host.is_dry_run() {
        report.line(format_args!(
            "{} the CAs {}.",
            etcd_cli::counted(members.len(), "member")
                + if members.len() == 1 { " uses" } else { " use" },
            registry.active()?.0
        ));
    }
    if !is_finished {
        report.line("The old client CA is still accepted, for applications. Deploy new credentials to them, then finish:\n");
        awaiting(registry)
            .iter()
            .for_each(|command| report.line(format_args!("    {command}")));
        report.line("    etcd cert rotate-ca --finish");
        report.note(if state.serves_old_trust_after_finish(now())? {
            "before --finish, restart the applications with their new credentials, except kube-apiserver and Patroni"
        } else {
            "before --finish, restart all applications with their new credentials: after it, not every TLS library can verify the \
             members with the old ca.crt"
        });
        let mut old = registry
            .before(Stage::Retired)
            .filter(|(_, it)| it.stage == Stage::ClientsOnly);
        if old.any(|(_, it)| it.has_unknown_clients(now())) {
            report.note("--finish also ends the access of every certificate that you have signed with the old client CA yourself");
        }
    } else if registry.generations.len() > 1 {
        report.note(
            "running applications may still trust the old CA, whose key can impersonate a member: restart them with the new ca.crt",
        );
    }
    Ok(())
}
