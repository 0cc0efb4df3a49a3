//! `etcd cluster invite`, and the tokens that other commands print.

use std::time::Duration;

use super::api::Api;
use super::arguments::Invite;
use super::host::{Host, Outcome};
use super::network::authority_of;
use etcd_pki::{HostDetails, PkiState, Token, now, synchronize, time_text};

/// The validity of the tokens that `init`, `recover`, `restore` and `secure` print.
const VALIDITY: Duration = Duration::from_secs(24 * 3600);

pub(super) async fn run(host: &Host, options: Invite) -> Outcome {
    host.begin()?;
    let state = host.enrolled()?;
    if options.list {
        host.announce().await?;
        return list(host, &host.store.state()?);
    }
    if let Some(which) = &options.revoke {
        return revoke(host, which).await;
    }
    // Only this member redeems the token, so it has to work.
    let members = Api::new(host, &state).members().await?;
    let own = &state.own()?.details.peer_address;
    if !members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .any(|url| authority_of(url) == own)
    {
        return Err("this host is not a member: create the token on one that is".into());
    }
    host.run_agent().await?;
    let is_plaintext = members
        .iter()
        .flat_map(|it| &it.peer_urls)
        .any(|url| url.starts_with("http://"));
    host.invite(
        if is_plaintext { "secure" } else { "join" },
        options.uses.into(),
        options.valid_for,
    )
    .await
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

async fn revoke(host: &Host, which: &str) -> Outcome {
    host.announce().await?;
    let id = Token::parse(which).map_or_else(|_| which.to_owned(), |token| token.id().to_owned());
    let state = host.store.state()?;
    let invitation = state.registry.invitations.get(&id);
    let invitation = invitation.ok_or("there is no such token: see etcd cluster invite --list")?;
    let revoke = |state: &mut PkiState| {
        state
            .registry
            .invitations
            .get_mut(&id)
            .into_iter()
            .for_each(|it| it.revoked = true)
    };
    host.change_pki(format!("revoke the token {id}"), revoke)
        .await?;
    host.announce().await?;
    let mut others = state
        .registry
        .current_hosts()
        .filter(|(id, _)| *id != state.host_key.id());
    if let Some((_, issuer)) = others
        .find(|(id, _)| **id == invitation.issuer)
        .filter(|_| !host.is_dry_run())
    {
        Box::pin(synchronize(&host.store, &issuer.peer_address)).await.map_err(|error| {
            format!("{}, which redeems the token, accepts it until the revocation gets there: {error}", issuer.name)
        })?;
    }
    Ok(())
}

impl Host {
    async fn invite(&self, verb: &str, uses: usize, validity: Duration) -> Outcome {
        let expires = now().saturating_add_unsigned(validity.as_secs());
        self.step("create a token", async {
            let id = self
                .store
                .update(now(), |state| Ok(state.invite(uses, expires)))?;
            self.announce().await?;
            self.print_token(verb, &id)
        })
        .await
    }

    /// Prints this host's open token, so that a repeated command prints the same. Without one, creates one unless `uses` is 0.
    pub(super) async fn offer_token(&self, verb: &str, uses: usize) -> Outcome {
        let open = self.store.load()?.and_then(|state| {
            let own = state
                .registry
                .invitations
                .iter()
                .filter(|(_, it)| it.issuer == state.host_key.id());
            let open = own
                .filter(|(_, it)| it.is_open(now()))
                .max_by_key(|(_, it)| it.expires);
            open.map(|(id, _)| id.clone())
        });
        match open {
            Some(id) => self.print_token(verb, &id),
            None if uses > 0 => self.invite(verb, uses, VALIDITY).await,
            None => Ok(self.report.line("To add a host, run: etcd cluster invite")),
        }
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
            "The token admits {hosts} until {expires}. Keep it secret, and run there as root:\n"
        ));
        self.report
            .line(format_args!("    etcd cluster {verb} {token}"));
        self.report.field("token", token);
        self.report.field("token_id", id);
        self.report.field("token_uses", uses);
        self.report.field("token_expires", expires);
        Ok(())
    }

    /// The result of a command that leaves this host with a running member.
    pub(super) fn describe_member(&self, details: &HostDetails) {
        let verb = if self.is_dry_run() {
            "would serve"
        } else {
            "serves"
        };
        self.report.line(format_args!(
            "Member {} {verb} clients at {}.",
            details.name, details.client_url
        ));
        self.report.field("name", &*details.name);
        self.report.field("client_url", &*details.client_url);
    }
}
