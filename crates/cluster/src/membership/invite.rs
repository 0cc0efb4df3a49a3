//! `etcd cluster invite`, and the tokens that other commands print.

use std::time::Duration;

use futures_util::TryFutureExt;

use crate::api::Api;
use crate::arguments::Invite;
use crate::host::network::authority_of;
use crate::host::{Host, Outcome};
use crate::plan::{Plan, Steps};
use etcd_pki::{HostDetails, PkiState, Token, now, synchronize, time_text};

/// The validity of the tokens that `init`, `recover`, `restore` and `secure` print.
const VALIDITY: Duration = Duration::from_secs(24 * 3600);
const CREATE: &str = "create a token";

pub(crate) enum InvitePlan {
    List,
    /// Revokes a token. `issuer` is the host that redeems the token, unless that is this host.
    Revoke {
        id: String,
        issuer: Option<HostDetails>,
    },
    /// `verb`: the command that takes the token.
    Create {
        verb: &'static str,
        uses: usize,
        validity: Duration,
    },
}

pub(crate) async fn plan(host: &Host, options: Invite) -> Outcome<InvitePlan> {
    host.begin()?;
    let state = host.enrolled()?;
    if options.list {
        host.announce().await?;
        return Ok(InvitePlan::List);
    }
    if let Some(which) = &options.revoke {
        return plan_revocation(host, which).await;
    }
    // Only this host can redeem the token, so check that it is a member of a working cluster.
    let members = Api::new(host, &state).members().await?;
    let own = &state.own()?.details.peer_address;
    if !members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .any(|url| authority_of(url) == own)
    {
        return Err("this host is not a member: create the token on one that is".into());
    }
    let is_plaintext = members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .any(|url| url.starts_with("http://"));
    Ok(InvitePlan::Create {
        verb: if is_plaintext { "secure" } else { "join" },
        uses: options.uses.into(),
        validity: options.valid_for,
    })
}

impl Plan for InvitePlan {
    fn list<'a>(&'a self, host: &'a Host, steps: &mut Steps<'a>) -> Outcome {
        match self {
            Self::List => list(host, &host.store.state()?)?,
            Self::Create {
                verb,
                uses,
                validity,
            } => {
                steps.run_agent();
                steps.change(CREATE, async move {
                    host.print_token(verb, &host.create_token(*uses, *validity).await?)
                });
            }
            Self::Revoke { id, issuer } => {
                steps.change_pki(format!("revoke the token {id}"), move |state| {
                    if let Some(invitation) = state.registry.invitations.get_mut(id) {
                        invitation.revoked = true;
                    }
                });
                steps.announce();
                if let Some(issuer) = issuer {
                    steps.then(async move {
                        Box::pin(synchronize(&host.store, &issuer.peer_address)).await.map_err(|error| {
                            format!("{}, which redeems the token, accepts it until the revocation gets there: {error}", issuer.name)
                        })?;
                        Ok(())
                    });
                }
            }
        }
        Ok(())
    }
}

fn list(host: &Host, state: &PkiState) -> Outcome {
    let registry = &state.registry;
    let mut invitations: Vec<_> = registry.invitations.iter().collect();
    invitations.sort_by_key(|(_, it)| it.expires);
    let rows = invitations.into_iter().map(|(id, it)| {
        let issuer = registry
            .hosts
            .get(&it.issuer)
            .map(|it| it.details.name.clone());
        [
            id.clone().into(),
            it.status(now()).into(),
            it.used_by.len().into(),
            it.uses.into(),
            time_text(it.expires).into(),
            issuer.unwrap_or_default().into(),
        ]
    });
    host.report.table(
        "tokens",
        ["id", "status", "used", "uses", "expires", "issuer"],
        rows.collect(),
    );
    Ok(())
}

async fn plan_revocation(host: &Host, which: &str) -> Outcome<InvitePlan> {
    host.announce().await?;
    let id = Token::parse(which.as_bytes())
        .map_or_else(|_| which.to_owned(), |token| token.id().to_owned());
    let state = host.store.state()?;
    let invitation = state.registry.invitations.get(&id);
    let invitation = invitation.ok_or("there is no such token: see etcd cluster invite --list")?;
    let mut hosts = state.registry.current_hosts();
    let issuer = hosts.find(|(id, _)| **id == invitation.issuer && *id != state.host_key.id());
    let issuer = issuer.map(|(_, details)| details.clone());
    Ok(InvitePlan::Revoke { id, issuer })
}

impl Steps<'_> {
    /// Prints this host's open token, so that a repeated command prints the same. Without one,
    /// creates one unless `uses` is 0.
    pub(crate) fn offer_token(&mut self, verb: &'static str, uses: usize) -> Outcome {
        let host = self.host;
        // An earlier step may revoke the open token, so the step checks again when it runs.
        let is_needed = move || Outcome::Ok(uses > 0 && host.open_token()?.is_none());
        self.expect(is_needed()?.then(|| CREATE.to_owned()), async move {
            if is_needed()? {
                host.step(CREATE, host.create_token(uses, VALIDITY).map_ok(drop))
                    .await?;
            }
            Ok(())
        });
        self.conclude(async move {
            match host.open_token()? {
                Some(_) if host.is_dry_run() => {
                    Ok(host.report.line("A real run would print a join token."))
                }
                Some(id) => host.print_token(verb, &id),
                None if uses > 0 => Ok(()),
                None => Ok(host.report.line("To add a host, run: etcd cluster invite")),
            }
        });
        Ok(())
    }
}

impl Host {
    /// Creates a token, tells the other hosts, and returns the token's ID.
    async fn create_token(&self, uses: usize, validity: Duration) -> Outcome<String> {
        let expires = now().saturating_add_unsigned(validity.as_secs());
        let id = self
            .store
            .update(now(), |state| Ok(state.invite(uses, expires)))?;
        self.announce().await?;
        Ok(id)
    }

    fn open_token(&self) -> Outcome<Option<String>> {
        Ok(self.store.load()?.and_then(|state| {
            let own = state
                .registry
                .invitations
                .iter()
                .filter(|(_, it)| it.issuer == state.host_key.id());
            let open = own
                .filter(|(_, it)| it.is_open(now()))
                .max_by_key(|(_, it)| it.expires);
            open.map(|(id, _)| id.clone())
        }))
    }

    fn print_token(&self, verb: &str, id: &str) -> Outcome {
        let state = self.store.state()?;
        let advertised = self.service_config()?.config.cluster.advertise_peer_urls;
        let alternatives = advertised
            .iter()
            .filter(|url| url.is_tls() && !url.is_unix());
        let alternatives: Vec<_> = alternatives.map(|url| url.authority().to_owned()).collect();
        let token = state.token(id, &alternatives)?.to_string();
        let invitation = state
            .registry
            .invitations
            .get(id)
            .ok_or("the token is gone")?;
        let (uses, expires) = (
            invitation.uses - invitation.used_by.len(),
            time_text(invitation.expires),
        );
        let hosts = etcd_cli::counted(uses, "host");
        self.report.line(format_args!(
            "The token admits {hosts} until {expires}. Keep it secret, and run this as root on each of them:\n"
        ));
        // Unlike a pipe from echo, this is also in no process's arguments after `sudo` or `ssh`.
        self.report
            .line(format_args!("    etcd cluster {verb} - <<< {token}"));
        self.report.field("token", token);
        self.report.field("token_id", id);
        self.report.field("token_uses", uses);
        self.report.field("token_expires", expires);
        Ok(())
    }

    /// The result of a command that leaves this host with a running member.
    pub(crate) fn describe_member(&self, details: &HostDetails) {
        let verb = self.tense("serves", "would serve");
        self.report.line(format_args!(
            "Member {} {verb} clients at {}.",
            details.name, details.client_url
        ));
        self.report.field("name", &*details.name);
        self.report.field("client_url", &*details.client_url);
    }
}
