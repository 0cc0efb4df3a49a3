//! `etcd cluster witness`. The member makes the change, through its peer port, so that it works on
//! manual clusters too.

use std::time::Duration;

use futures_util::future::try_join_all;

use crate::api::Api;
use crate::arguments::WitnessAction;
use crate::backup::{TEMPORARY, store_variables};
use crate::data;
use crate::host::network::authority_of;
use crate::host::{Host, Outcome};
use crate::peers::PeerPorts;
use crate::plan::{Plan, Steps};
use etcd_archive::storage::ConditionalBucket;
use etcd_base::secrets::without_secrets;
use etcd_config as config;
use etcd_core::membership::Member;
use etcd_datadir::migration::StoredMember;
use etcd_member::node::{WitnessCommand, witness_record_name, witness_test_name};
use etcd_pki::now;

/// The extra time, after the tests of the store, for making the membership change and learning its
/// outcome.
const CHANGE_MARGIN: Duration = Duration::from_secs(30);
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
const EXPERIMENTAL: &str = "the witness is experimental: it has been tested against MinIO and against models of S3, GCS, Azure and \
    R2, but not against those services";

pub(crate) struct WitnessPlan {
    peers: PeerPorts,
    own: Member,
    /// The credentials that the hosts share; empty if the operator provides the file on each.
    earlier: String,
    change: WitnessChange,
    is_pair: bool,
}

enum WitnessChange {
    /// `credentials`: those that replace the earlier ones.
    Add {
        location: String,
        credentials: Option<String>,
    },
    /// The cluster has this witness, and all members are up.
    Retest {
        location: String,
        credentials: Option<NewCredentials>,
    },
    /// A member is down or has no quorum, so only this one gets and tests the credentials.
    Renew(Option<NewCredentials>),
    Remove {
        has_witness: bool,
    },
}

/// Credentials that are tested before they are stored. A rollback would be a newer version, and so
/// replace those that the other host has been given meanwhile.
struct NewCredentials {
    text: String,
    bucket: ConditionalBucket,
    record: String,
    test_object: String,
}

impl NewCredentials {
    fn new(text: String, witness: &Member, peers: &PeerPorts) -> Outcome<Self> {
        let own = peers.metadata.ok_or("this host's member has no WAL")?;
        let variables = config::credential_variables(text.as_bytes())?;
        let bucket = ConditionalBucket::open(&witness.peer_urls.concat(), &variables)?;
        Ok(Self {
            text,
            bucket: bucket.with_timeout(STORE_TIMEOUT),
            record: witness_record_name(own.cluster_id, witness.id),
            test_object: witness_test_name(own.cluster_id, own.node_id),
        })
    }

    async fn test(&self) -> Outcome {
        let (bucket, name) = (&self.bucket, &self.test_object);
        let missing = || format!("{} is missing: check the endpoint", self.record);
        bucket.get(&self.record).await?.ok_or_else(missing)?;
        let (_, version) = bucket.get_beside(name, &self.record).await?.unzip();
        // A conflict with the member's own test is fine, because it also proves the permission to
        // write.
        bucket.put(name, now().to_string().into(), version).await?;
        Ok(())
    }
}

pub(crate) async fn plan(host: &Host, action: WitnessAction) -> Outcome<WitnessPlan> {
    host.begin()?;
    let config = host.service_config()?.config;
    let stored = data::stored(&config)?
        .ok_or("this host's member has no data: run this command on a member")?;
    let own = stored.membership.member(stored.member_id);
    let own = own.ok_or("this host is no longer a member: run this command on a member")?;
    let peers = PeerPorts::new(host, &config)?;
    // The hosts share no credentials if the operator provides the file on each host.
    let state = host
        .store
        .load()?
        .filter(|_| config.witness_credentials_file.is_none());
    let earlier = state.map(|it| it.witness_credentials().to_owned());
    let members = stored.membership.members();
    let voters = members
        .filter(|member| !member.is_learner || member.awaits_promotion)
        .count();
    let change = match action {
        WitnessAction::Remove => WitnessChange::Remove {
            has_witness: stored.membership.witness().is_some(),
        },
        WitnessAction::Add { location } => {
            let variables = store_variables(&location)
                .ok_or("the location must be an s3://, gs:// or az:// URL")?;
            if voters != 2 && stored.membership.witness().is_none() {
                return Err(format!(
                    "a witness is for two voting members, and this cluster has {voters}"
                )
                .into());
            }
            let given = earlier
                .as_ref()
                .map(|earlier| credentials(host, &variables, earlier));
            let credentials = given
                .transpose()?
                .filter(|given| Some(given) != earlier.as_ref());
            match stored.membership.witness() {
                Some(witness) => {
                    plan_renewal(host, &peers, &stored, witness, location, credentials).await?
                }
                None => {
                    if credentials.is_some() {
                        host.require_all_members().await?;
                    }
                    WitnessChange::Add {
                        location,
                        credentials,
                    }
                }
            }
        }
    };
    Ok(WitnessPlan {
        peers: peers.with_timeout(host.timeout() + CHANGE_MARGIN),
        own: own.clone(),
        earlier: earlier.unwrap_or_default(),
        change,
        is_pair: voters == 2,
    })
}

async fn plan_renewal(
    host: &Host,
    peers: &PeerPorts,
    stored: &StoredMember,
    witness: &Member,
    location: String,
    credentials: Option<String>,
) -> Outcome<WitnessChange> {
    let url = witness.peer_urls.concat();
    if url != location.trim_end_matches('/') {
        return Err(format!(
            "the cluster has a witness at {url}: run etcd cluster witness remove first"
        )
        .into());
    }
    let credentials = credentials.map(|it| NewCredentials::new(it, witness, peers));
    let credentials = credentials.transpose()?;
    let probes = stored.membership.members().map(|it| peers.probe(it));
    if try_join_all(probes).await.is_err() {
        if credentials.is_some() {
            note_former_hosts(host, stored)?;
        }
        return Ok(WitnessChange::Renew(credentials));
    }
    if credentials.is_some() {
        host.require_all_members().await?;
    }
    Ok(WitnessChange::Retest {
        location,
        credentials,
    })
}

/// Notes the enrolled hosts that are not members. They are not removed, because the membership may
/// be outdated without a quorum.
fn note_former_hosts(host: &Host, stored: &StoredMember) -> Outcome {
    let urls = Vec::from_iter(stored.membership.members().flat_map(|it| &it.peer_urls));
    for (_, other) in host.enrolled()?.registry.current_hosts() {
        if !urls.iter().any(|it| authority_of(it) == other.peer_address) {
            host.report.note(format!(
                "{} is no member, but is still enrolled and gets these credentials: replace them again when all members are up",
                other.name
            ));
        }
    }
    Ok(())
}

impl Plan for WitnessPlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match &self.change {
            WitnessChange::Remove { has_witness } => {
                if *has_witness {
                    steps.change("remove the witness", self.command(WitnessCommand::Remove));
                }
                if !self.earlier.is_empty() {
                    steps.change(
                        "delete its credentials on all members' hosts",
                        share(host, String::new()),
                    );
                }
                steps.confirm("The cluster has no witness.");
            }
            WitnessChange::Add {
                location,
                credentials,
            } => {
                let command = WitnessCommand::AddWithin(location.clone(), host.timeout());
                self.set_up(steps, location, credentials.as_ref(), command);
            }
            WitnessChange::Retest {
                location,
                credentials,
            } => {
                if let Some(credentials) = credentials {
                    steps.change("test the new credentials", credentials.test());
                }
                // `Add` changes nothing if the witness exists.
                let command = WitnessCommand::Add(location.clone());
                self.set_up(
                    steps,
                    location,
                    credentials.as_ref().map(|it| &it.text),
                    command,
                );
            }
            WitnessChange::Renew(credentials) => {
                if let Some(credentials) = credentials {
                    steps.change("test the new credentials", credentials.test());
                    steps.change(
                        "replace the credentials",
                        store(host, credentials.text.clone()),
                    );
                }
                steps.change("test the witness from this member", async {
                    let probed = self.command(WitnessCommand::Probe).await;
                    Ok(probed.map_err(|error| match credentials {
                        Some(_) => format!("{error}\nThe credentials are replaced"),
                        None => error.to_string(),
                    })?)
                });
                steps.note(
                    "not all members are up, so only this one was tested. Other enrolled hosts get the credentials when they \
                     return: repeat this command then",
                );
                steps.confirm("This member can use the witness.");
            }
        }
        Ok(())
    }
}

impl WitnessPlan {
    fn set_up<'a>(
        &'a self,
        steps: &mut Steps<'a>,
        location: &str,
        credentials: Option<&String>,
        command: WitnessCommand,
    ) {
        let host = steps.host;
        if let Some(text) = credentials {
            steps.change(
                "give the credentials to all members' hosts",
                share(host, text.clone()),
            );
        }
        let (mut add, mut rollback) = (Steps::new(host), Steps::new(host));
        let what = format!(
            "test the store from each member, and set up the witness at {}",
            without_secrets(location)
        );
        add.change(what, self.command(command));
        if credentials.is_some() && !self.earlier.is_empty() {
            rollback.change(
                "restore the earlier credentials",
                share(host, self.earlier.clone()),
            );
            steps.attempt(add, rollback, "The credentials are unchanged");
        } else {
            steps.append(add);
        }
        steps.conclude(async { Ok(host.report.note(EXPERIMENTAL)) });
        steps.confirm(if self.is_pair {
            "The cluster has a witness: if either member fails, the other continues."
        } else {
            "The only member can use the witness. Add a second member, or remove the witness."
        });
    }

    async fn command(&self, command: WitnessCommand) -> Outcome {
        self.peers
            .command_witness(&self.own, &command)
            .await
            .map(drop)
    }
}

/// The environment file with these variables, or else the `earlier` one.
fn credentials(host: &Host, variables: &[(String, String)], earlier: &str) -> Outcome<String> {
    if variables.is_empty() && earlier.is_empty() {
        return Err(
            "there are no credentials: export the bucket's AWS_*, GOOGLE_* or AZURE_* variables"
                .into(),
        );
    }
    if variables.is_empty() {
        return Ok(earlier.to_owned());
    }
    for (name, _) in variables
        .iter()
        .filter(|(name, value)| TEMPORARY.contains(&&**name) && !value.is_empty())
    {
        host.report.note(format!("{name} is a temporary credential, and failover stops when it expires: repeat this command with permanent ones"));
    }
    let changes: Vec<_> = variables
        .iter()
        .map(|(name, value)| (&**name, Some(&**value)))
        .collect();
    Ok(String::from_utf8(config::edit(b"", &changes)?)?)
}

async fn share(host: &Host, credentials: String) -> Outcome {
    if credentials.is_empty() {
        // Deleting credentials removes no host from the PKI, so a host whose join the witness has
        // blocked stays enrolled.
        let members = Api::new(host, &host.enrolled()?).members().await?;
        host.replicate_or_advise(&members).await?;
    } else {
        host.trust_only_members().await?;
    }
    store(host, credentials).await
}

async fn store(host: &Host, credentials: String) -> Outcome {
    host.store.update(
        now(),
        |state| Ok(state.set_witness_credentials(credentials)),
    )?;
    host.announce().await
}
