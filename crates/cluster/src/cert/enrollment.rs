//! How a host gets the PKI and keeps the other hosts informed; shared by `init`, `join` and
//! `secure`.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::IpAddr;

use futures_util::future::join_all;

use crate::api::{self, Api, label};
use crate::arguments::{self, Authorities, Identity, TokenSource};
use crate::data;
use crate::host::network::{OwnAddressError, authority, authority_of, is_loopback, reach};
use crate::host::{Host, Outcome};
use crate::plan::Steps;
use etcd_config::Config;
use etcd_pki::{
    Authority, Channel, Checked, ClusterMember, Error, HostDetails, HostIdentity, HostKey,
    PkiState, Registry, Token, now, synchronize,
};
use etcd_platform::net::Url;

/// Maximum size of the input that holds a token.
const TOKEN_BYTES_MAX: u64 = 64 << 10;
/// Leases and point-in-time recovery depend on the clocks; `doctor` warns about the same
/// difference.
const CLOCK_SKEW_MILLISECONDS_MAX: i64 = 2000;

impl TokenSource {
    pub(crate) fn read(&self) -> Outcome<Option<Token>> {
        let input: Box<dyn Read> = match (self.token.as_deref(), &self.token_file) {
            (None, None) => return Ok(None),
            (Some("-"), _) => Box::new(std::io::stdin()),
            (Some(text), _) => Box::new(text.as_bytes()),
            (None, Some(path)) if path.as_os_str() == "-" => Box::new(std::io::stdin()),
            (None, Some(path)) => {
                Box::new(std::fs::File::open(path).map_err(Error::file("open", path))?)
            }
        };
        let mut bytes = Vec::new();
        input
            .take(TOKEN_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map_err(|error| format!("read the token: {error}"))?;
        Ok(Some(Token::parse(&bytes)?))
    }
}

impl Authorities {
    /// The operator's peer CA and client CA, if given.
    pub(crate) fn import(&self, host: &Host) -> Outcome<Option<(Authority, Authority)>> {
        let peer = self.peer_ca_cert.as_ref().zip(self.peer_ca_key.as_ref());
        let client = self
            .client_ca_cert
            .as_ref()
            .zip(self.client_ca_key.as_ref());
        let (Some(peer), Some(client)) = (peer, client) else {
            return Ok(None);
        };
        let authorities = (
            Authority::import(peer.0, peer.1, now())?,
            Authority::import(client.0, client.1, now())?,
        );
        etcd_pki::rehearse(&authorities, &BTreeSet::new())?;
        let (peer, client) = &authorities;
        if peer.may_certify(client) || client.may_certify(peer) {
            host.report.note(
                "the chain of a CA is incomplete, so it is not verified that the other CA is not above it, which would open the peer \
                 port to applications: append the certificates up to the root to each file",
            );
        }
        Ok(Some(authorities))
    }
}

pub(crate) fn generate_authorities() -> Outcome<(Authority, Authority)> {
    Ok((
        Authority::generate("peer", now())?,
        Authority::generate("client", now())?,
    ))
}

/// Whether the given CAs are the ones that currently sign certificates.
pub(crate) fn are_active(
    state: &PkiState,
    (peer, client): &(Authority, Authority),
) -> Outcome<bool> {
    Ok(state.peer_authority()?.fingerprint() == peer.fingerprint()
        && state.client_authority()?.fingerprint() == client.fingerprint())
}

/// The names under which clients and members may know this host.
pub(crate) fn known_names(config: &Config) -> BTreeSet<String> {
    let (cluster, listen) = (&config.cluster, &config.listen);
    let urls = [
        &cluster.advertise_peer_urls,
        &cluster.advertise_client_urls,
        &listen.client_urls,
        &listen.client_http_urls,
    ];
    let hosts = urls
        .into_iter()
        .flatten()
        .filter(|url| !url.is_unix())
        .map(Url::host);
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    let all = hosts
        .chain(["localhost", "127.0.0.1", "::1"])
        .chain(host_name.to_str());
    all.flat_map(arguments::host).collect()
}

impl Identity {
    /// The details of a new member, with the ports of its configuration. `detect` finds the address
    /// if none is configured.
    pub(crate) fn details(
        &self,
        config: &Config,
        detect: impl FnOnce() -> Result<IpAddr, OwnAddressError>,
    ) -> Outcome<HostDetails> {
        let advertised = config.cluster.advertise_peer_urls.first().map(Url::host);
        let configured = advertised.filter(|host| {
            config.settings.is_set("initial-advertise-peer-urls") && !is_loopback(host)
        });
        let address = match self
            .address
            .clone()
            .or(configured.and_then(|host| arguments::host(host).ok()))
        {
            Some(address) => address,
            None => detect()?.to_string(),
        };
        let name = self.name.as_ref().unwrap_or(&config.member.name);
        let name = arguments::name(name)
            .map_err(|rule| format!("{name:?} cannot be a member's name ({rule}): pass --name"))?;
        let at = |urls: &[Url], default| {
            let port = urls
                .iter()
                .filter(|url| !url.is_unix())
                .find_map(Url::host_port);
            authority(&address, port.map_or(default, |(_, port)| port))
        };
        Ok(HostDetails {
            name,
            peer_address: at(&config.listen.peer_urls, "2380"),
            client_url: format!("https://{}", at(&config.listen.client_urls, "2379")),
            names: known_names(config)
                .into_iter()
                .chain(self.san.clone())
                .chain([address])
                .collect(),
            prepared: true,
        })
    }

    /// Fails if a repeated command asks for another identity.
    pub(crate) fn check_unchanged(&self, details: &HostDetails) -> Outcome {
        let url = Url::parse(&details.client_url)?;
        if self.name.as_ref().is_some_and(|it| *it != details.name)
            || self.address.as_ref().is_some_and(|it| it != url.host())
        {
            let (name, address) = (&details.name, url.host());
            return Err(format!("this host is already set up as {name} at {address}; to change the address, run etcd cluster repair --address").into());
        }
        Ok(())
    }
}

/// The member that created a token, after both sides have verified each other.
pub(crate) struct Inviter {
    pub(crate) address: String,
    pub(crate) members: Vec<ClusterMember>,
    pub(crate) settings: Vec<(String, String)>,
}

/// Fails unless a member can connect to this host and has the same time.
pub(crate) fn judge(member: &str, checked: &Checked, own: &HostDetails) -> Outcome {
    if let Some(error) = &checked.callback_error {
        let address = &own.peer_address;
        return Err(format!("{member} cannot connect to this host at {address} ({error}): open that port, or correct --address").into());
    }
    if checked.clock_milliseconds.abs() > CLOCK_SKEW_MILLISECONDS_MAX {
        let (seconds, direction) = (
            checked.clock_milliseconds / 1000,
            if checked.clock_milliseconds > 0 {
                "ahead of"
            } else {
                "behind"
            },
        );
        let text = format!(
            "the clock of {member} is {} s {direction} this host's: run timedatectl set-ntp true on both",
            seconds.abs()
        );
        return Err(text.into());
    }
    Ok(())
}

/// Validates the token at the first of its addresses that responds. Changes nothing.
pub(crate) async fn contact(token: &Token, key: &HostKey, own: &HostDetails) -> Outcome<Inviter> {
    let mut errors = Vec::new();
    for address in &token.addresses {
        let checked = match Box::pin(etcd_pki::check(address, token, key, &own.peer_address)).await
        {
            Err(Error::Unreachable(error)) => {
                errors.push(error);
                continue;
            }
            checked => checked?,
        };
        judge(address, &checked, own)?;
        let overview = checked
            .overview
            .map_err(|error| format!("the cluster at {address} is not healthy: {error}"))?;
        return Ok(Inviter {
            address: address.clone(),
            members: overview.members,
            settings: overview.settings,
        });
    }
    Err(format!(
        "cannot reach the member that created the token: {}. Check the firewall; if that member is down, run etcd cluster invite on another one",
        errors.join("; ")
    )
    .into())
}

/// What admits this host to a PKI.
pub(crate) struct Enrollment {
    pub(crate) inviter: Inviter,
    pub(crate) token: Token,
    pub(crate) key: HostKey,
}

impl<'a> Steps<'a> {
    pub(crate) fn create_pki(
        &mut self,
        details: &'a HostDetails,
        supplied: Option<&'a (Authority, Authority)>,
    ) {
        let (host, verb) = (self.host, supplied.map_or("create", |_| "import"));
        let directory = host.store.directory().display();
        let what = format!("{verb} the peer CA and the client CA in {directory}");
        self.change(what, async move {
            let authorities = match supplied {
                Some(supplied) => supplied,
                None => &generate_authorities()?,
            };
            HostIdentity::remove(&host.root)?;
            Ok(host.store.create(details.clone(), authorities, now())?)
        });
    }

    pub(crate) fn enroll(&mut self, enrollment: &'a Enrollment, details: &'a HostDetails) {
        let Enrollment {
            inviter,
            token,
            key,
        } = enrollment;
        let (host, address) = (self.host, &inviter.address);
        let what = format!("get the CAs from {address} and issue this host's certificates");
        self.change(what, async move {
            etcd_pki::enroll(address, token, (&host.store, key), details.clone()).await?;
            Ok(HostIdentity::save(&host.root, &host.store.state()?)?)
        });
    }

    pub(crate) fn add_names(&mut self, names: &'a [String]) {
        self.change_pki("add the names to this host's certificates", |state| {
            state.describe(|details| details.names.extend(names.iter().cloned()))
        });
    }
}

impl Host {
    /// The key from an interrupted enrollment, or a new one that is not saved yet.
    pub(crate) fn host_key(&self) -> Outcome<HostKey> {
        Ok(self.store.host_key()?.map_or_else(HostKey::generate, Ok)?)
    }

    /// Sends this host's PKI state to the hosts of the other members. Returns their IDs, or fails
    /// with those that lack it.
    pub(crate) async fn replicate(&self, members: &[ClusterMember]) -> Outcome<Vec<String>> {
        let own = self.store.state()?.own()?.details.peer_address.clone();
        let others = members
            .iter()
            .filter(|it| !it.peer_urls.iter().any(|url| authority_of(url) == own));
        let attempts = others.map(async |member| {
            let mut result = Err(Error::Invalid("it has no peer URL".to_owned()));
            for url in &member.peer_urls {
                if result.is_err() {
                    result = Box::pin(synchronize(&self.store, authority_of(url))).await;
                }
            }
            result.map_err(|error| format!("\n  {}: {error}", label(member)))
        });
        let results = join_all(attempts).await;
        let errors: String = results.iter().filter_map(|it| it.clone().err()).collect();
        if errors.is_empty() {
            Ok(results.into_iter().flatten().collect())
        } else {
            Err(format!("not all members are reachable:{errors}").into())
        }
    }

    /// [`Self::replicate`], for a command that resumes when it is repeated.
    pub(crate) async fn replicate_or_advise(
        &self,
        members: &[ClusterMember],
    ) -> Outcome<Vec<String>> {
        let replicated = self.replicate(members).await;
        Ok(replicated
            .map_err(|error| format!("{error}\nStart or replace them, then repeat this command"))?)
    }

    /// Fails unless all members could get a new key. Returns them.
    pub(crate) async fn require_all_members(&self) -> Outcome<Vec<ClusterMember>> {
        let state = self.enrolled()?;
        state.check_unexpired(now())?;
        let members = Api::new(self, &state).members().await?;
        self.require_reachable(&members).await?;
        Ok(members)
    }

    async fn require_reachable(&self, members: &[ClusterMember]) -> Outcome {
        let state = self.store.state()?;
        let own = &state.own()?.details.peer_address;
        if !members
            .iter()
            .flat_map(|it| &it.peer_urls)
            .any(|url| authority_of(url) == own)
        {
            return Err("this host is not a member: rotate on one that is".into());
        }
        let is_own = |url: &String| authority_of(url) == own;
        for member in members
            .iter()
            .filter(|member| !member.peer_urls.iter().any(is_own))
        {
            reach(&member.peer_urls).await.map_err(|error| {
                let name = label(member);
                format!("not all members are reachable:\n  {name}: {error}\nStart or replace them, then repeat this command")
            })?;
        }
        Ok(())
    }

    /// Stops trusting hosts that are not members, so that they get no new keys. Returns the
    /// members.
    pub(crate) async fn trust_only_members(&self) -> Outcome<Vec<ClusterMember>> {
        let members = self.require_all_members().await?;
        self.trust_only(&members, &[], true).await?;
        Ok(members)
    }

    /// Like [`Self::trust_only_members`], but uses the stored membership, because no quorum can be
    /// asked once the CAs have expired. Removing a host needs `force`, because the removal is final
    /// and the stored membership may be outdated. Skipping unreachable members, which cannot be
    /// replaced without a quorum, needs `force` too. Returns the reachable members.
    pub(crate) async fn trust_only_stored_members(
        &self,
        force: bool,
    ) -> Outcome<Vec<ClusterMember>> {
        let state = self.enrolled()?;
        let own = &state.own()?.details.peer_address;
        let stored = data::stored(&self.service_config()?.config)?;
        let stored = stored.ok_or("this host's member has no data: rotate on another one")?;
        let members = stored.membership.members();
        let members: Vec<_> = members.map(|it| api::member(it.to_wire())).collect();
        let (mut present, mut absent) = (Vec::new(), Vec::new());
        for member in members {
            let mut responds = false;
            for address in member.peer_urls.iter().map(|url| authority_of(url)) {
                responds = responds
                    || address == own
                    || Box::pin(Channel::connect(address, &state.host_key))
                        .await
                        .is_ok();
            }
            if responds {
                present.push(member);
            } else {
                absent.push(member);
            }
        }
        if !absent.is_empty() {
            let names = absent.iter().map(label).collect::<Vec<_>>().join(", ");
            if !force {
                return Err(format!("not all members are reachable: {names}. Start them, or pass --force to rotate without them").into());
            }
            self.report.note(format!("rotating without {names}: such a host gets the new CAs if it returns. Otherwise replace it"));
        }
        self.require_reachable(&present).await?;
        self.trust_only(&present, &absent, force).await?;
        Ok(present)
    }

    /// Removes the hosts that belong to neither `members` nor `absent` from the registry, so that
    /// they get no new keys. Without `may_remove`, such a host is an error.
    async fn trust_only(
        &self,
        members: &[ClusterMember],
        absent: &[ClusterMember],
        may_remove: bool,
    ) -> Outcome {
        if self.is_dry_run() {
            if may_remove {
                return Ok(());
            }
            // A dry run does not replicate, so it identifies the hosts by address.
            let registry = self.store.state()?.registry;
            let urls: Vec<_> = members.iter().flat_map(|it| it.peer_urls.clone()).collect();
            return require_no_other_host(&registry, &hosts_at(&registry, &urls));
        }
        let mut hosts = self.replicate_or_advise(members).await?;
        let state = self.store.state()?;
        hosts.push(state.host_key.id().to_owned());
        let urls: Vec<_> = absent.iter().flat_map(|it| it.peer_urls.clone()).collect();
        hosts.extend(hosts_at(&state.registry, &urls));
        if !may_remove {
            return require_no_other_host(&state.registry, &hosts);
        }
        let prune = |state: &mut PkiState| {
            state
                .registry
                .remove_hosts(|id, _| !hosts.iter().any(|it| it == id))
        };
        self.change_pki("stop trusting hosts that are no longer members", prune)
            .await
    }

    /// Synchronizes the PKI state with the other hosts. Failures are ignored, because the agents
    /// keep retrying.
    pub(crate) async fn announce(&self) -> Outcome {
        if !self.is_dry_run() {
            let state = self.store.state()?;
            let others = state
                .registry
                .current_hosts()
                .filter(|(id, _)| *id != state.host_key.id());
            join_all(others.map(|(_, it)| Box::pin(synchronize(&self.store, &it.peer_address))))
                .await;
        }
        Ok(())
    }
}

/// Returns at most one host ID per URL: if two hosts are enrolled at one address, one of them has
/// been replaced.
fn hosts_at(registry: &Registry, urls: &[String]) -> Vec<String> {
    let host_at = |url: &String| {
        let mut hosts = registry.current_hosts();
        let found = hosts.find(|(_, it)| authority_of(url) == it.peer_address);
        found.map(|(id, _)| id.clone())
    };
    urls.iter().filter_map(host_at).collect()
}

fn require_no_other_host(registry: &Registry, hosts: &[String]) -> Outcome {
    let others = registry.current_hosts().filter(|it| !hosts.contains(it.0));
    let names: Vec<_> = others.map(|(_, it)| it.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(format!(
        "this member's data may be outdated, because it lacks these enrolled hosts: {}. If any is a member, rotate there; otherwise \
         pass --force to stop trusting them",
        names.join(", ")
    )
    .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_the_stored_membership_lacks_stops_a_rotation() {
        let mut registry = Registry::default();
        for name in ["old", "joined"] {
            let host = etcd_pki::Host {
                version: 0,
                details: HostDetails {
                    name: name.to_owned(),
                    peer_address: format!("{name}:2380"),
                    ..HostDetails::default()
                },
                removed: false,
            };
            registry.hosts.insert(name.to_owned(), host);
        }
        let stored = hosts_at(&registry, &["https://old:2380".to_owned()]);
        let error = require_no_other_host(&registry, &stored).unwrap_err();
        assert!(error.to_string().contains("hosts: joined."), "{error}");
        registry.remove_hosts(|id, _| id == "joined");
        require_no_other_host(&registry, &stored).unwrap();

        let replacement = registry.hosts["old"].clone();
        registry.hosts.insert("new".to_owned(), replacement);
        let stored = hosts_at(&registry, &["https://old:2380".to_owned()]);
        require_no_other_host(&registry, &stored).unwrap_err();
    }
}
