//! The members of a new cluster, or of the cluster that a member joins, and whether they match the
//! member's own options. All texts are etcd's.
//!
//! Member IDs are computed from URLs, so all members must write every URL in exactly the same way.
//! URLs are therefore compared as text. Host names are only resolved if the texts differ, since
//! both lists may still lead to the same addresses.

use std::fmt;
use std::io;
use std::time::{Duration, Instant};

use etcd_base::go::{os_error_text, quote};
use etcd_base::types::MemberId;
use etcd_core::membership::{Member, member_id};
use etcd_platform::logging::Line;
use etcd_platform::net::{Address, Url, resolve_blocking, url};

/// Timeout and interval of name resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// Members by name, each with its sorted peer URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster(Vec<(String, Vec<Url>)>);

/// Why a list of members cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitialClusterError {
    /// The reason is that of the URL parser.
    #[error("{0}")]
    InvalidUrl(String),
    #[error(
        "couldn't find local name {} in the initial cluster configuration",
        quote(name)
    )]
    Unlisted { name: String },
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(InitialCluster),
    #[error("member exists with identical ID {0}")]
    DuplicateId(MemberId),
    /// A member does not advertise the URLs that the list has for it.
    #[error("{}", explain(name, advertised, listed, cause))]
    NotAdvertised {
        name: String,
        advertised: Vec<Url>,
        listed: Vec<Url>,
        cause: Box<Mismatch>,
    },
}

/// Why two lists of URLs do not lead to the same addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("len({}) != len({})", quoted(.0), quoted(.1))]
    Length(Vec<Url>, Vec<Url>),
    #[error("resolved urls: {} != {}", quote(.0), quote(.1))]
    Address(String, String),
    /// This may be temporary.
    #[error("failed to resolve {} ({reason})", quote(url))]
    Unresolved { url: String, reason: String },
}

impl InitialClusterError {
    /// Whether a name could not be resolved, which may be temporary.
    pub fn is_unresolved(&self) -> bool {
        matches!(self, Self::NotAdvertised { cause, .. } if matches!(**cause, Mismatch::Unresolved { .. }))
    }
}

impl InitialCluster {
    /// Parses `name=url,…`. A name may appear several times.
    pub fn parse(text: &str) -> Result<Self, InitialClusterError> {
        url::check_passwords(text).map_err(InitialClusterError::InvalidUrl)?;
        let mut members: std::collections::BTreeMap<String, Vec<Url>> = Default::default();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            members
                .entry(name.to_owned())
                .or_default()
                .push(Url::parse(url).map_err(InitialClusterError::InvalidUrl)?);
        }
        for urls in members.values_mut() {
            urls.sort_by_key(Url::to_string);
        }
        Ok(Self(members.into_iter().collect()))
    }

    /// A cluster with a single member.
    pub fn of(name: &str, urls: &[Url]) -> Self {
        Self(vec![(name.to_owned(), urls.to_vec())])
    }

    /// Names and URLs, sorted by name.
    pub fn members(&self) -> &[(String, Vec<Url>)] {
        &self.0
    }

    /// The URLs of a member, which must exist.
    pub fn urls_of(&self, name: &str) -> Result<&[Url], InitialClusterError> {
        let own = self.0.iter().find(|(other, _)| other == name);
        own.map(|(_, urls)| urls.as_slice())
            .ok_or_else(|| InitialClusterError::Unlisted {
                name: name.to_owned(),
            })
    }

    /// Checks that a member advertises the URLs it has here. Resolving host names may take half a
    /// minute; `log` receives messages about it.
    pub fn check_advertised(
        &self,
        name: &str,
        advertised: &[Url],
        log: &dyn Fn(Line),
    ) -> Result<(), InitialClusterError> {
        let own = self.urls_of(name)?;
        same_addresses(advertised, own, log).map_err(|cause| InitialClusterError::NotAdvertised {
            name: name.to_owned(),
            advertised: advertised.to_vec(),
            listed: own.to_vec(),
            cause: Box::new(cause),
        })
    }

    /// Checks that no URL appears twice.
    pub fn check_duplicates(&self) -> Result<(), InitialClusterError> {
        let urls = self.0.iter().flat_map(|(_, urls)| urls);
        let mut urls: Vec<_> = urls.map(Url::to_string).collect();
        let count = urls.len();
        urls.sort_unstable();
        urls.dedup();
        if urls.len() == count {
            Ok(())
        } else {
            Err(InitialClusterError::DuplicateUrl(self.clone()))
        }
    }

    /// The members with the IDs they get in a new cluster.
    pub fn with_ids(&self, token: &str) -> Result<Vec<Member>, InitialClusterError> {
        let mut members: Vec<Member> = Vec::with_capacity(self.0.len());
        for (name, urls) in &self.0 {
            let peer_urls: Vec<_> = urls.iter().map(Url::to_string).collect();
            let id = member_id(&peer_urls, token);
            if members.iter().any(|member| member.id == id.0) {
                return Err(InitialClusterError::DuplicateId(id));
            }
            members.push(Member {
                id: id.0,
                peer_urls,
                name: name.clone(),
                ..Member::default()
            });
        }
        members.sort_by_key(|member| member.id);
        Ok(members)
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter();
        let pairs =
            pairs.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let mut pairs: Vec<_> = pairs.collect();
        pairs.sort_unstable();
        f.write_str(&pairs.join(","))
    }
}

/// Compares two lists as text, and by address where the texts differ.
pub fn same_addresses(a: &[Url], b: &[Url], log: &dyn Fn(Line)) -> Result<(), Mismatch> {
    if a.len() != b.len() {
        return Err(Mismatch::Length(a.to_vec(), b.to_vec()));
    }
    let sorted = |urls: &[Url]| {
        let mut texts: Vec<_> = urls.iter().map(Url::to_string).collect();
        texts.sort_unstable();
        texts
    };
    let difference = |a: Vec<String>, b: Vec<String>| {
        let mut pairs = a.into_iter().zip(b);
        pairs.find(|(a, b)| !a.eq_ignore_ascii_case(b))
    };
    if difference(sorted(a), sorted(b)).is_none() {
        return Ok(());
    }
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let resolved = |urls: &[Url]| {
        let urls = urls.iter().map(|url| resolve(url, deadline, log));
        urls.collect::<Result<Vec<_>, _>>()
    };
    let (a, b) = (resolved(a)?, resolved(b)?);
    if resolve_to_same_addresses(&a, &b) {
        return Ok(());
    }
    // etcd compares the first address of each.
    let first = |places: Vec<Vec<String>>| {
        let mut firsts: Vec<_> = places
            .into_iter()
            .map(|mut all| all.swap_remove(0))
            .collect();
        firsts.sort_unstable();
        firsts
    };
    match difference(first(a), first(b)) {
        None => Ok(()),
        Some((a, b)) => Err(Mismatch::Address(a, b)),
    }
}

/// Whether each place of one list has one of its own in the other, with an address in common. A
/// host can have several addresses, in any order.
fn resolve_to_same_addresses(a: &[Vec<String>], b: &[Vec<String>]) -> bool {
    let mut left: Vec<_> = b.iter().collect();
    a.iter().all(|place| {
        let same = left
            .iter()
            .position(|other| other.iter().any(|url| place.contains(url)));
        same.map(|at| left.swap_remove(at)).is_some()
    })
}

fn quoted(urls: &[Url]) -> String {
    let texts: Vec<_> = urls.iter().map(|url| quote(url.to_string())).collect();
    format!("[{}]", texts.join(" "))
}

/// The URL with each address of its host, at least one.
fn resolve(url: &Url, deadline: Instant, log: &dyn Fn(Line)) -> Result<Vec<String>, Mismatch> {
    if url.is_unix() || url.host() == "localhost" {
        return Ok(vec![url.to_string()]);
    }
    let host = url.authority();
    loop {
        let line = |message| Line::info(message).display("url", url).with("host", host);
        let found = match url.address() {
            Ok(Address::Tcp(name, port)) => {
                resolve_blocking(&name, port, Instant::now() + RESOLVE_TIMEOUT)
            }
            Ok(Address::Unix(_)) => Ok(Vec::new()),
            Err(reason) => Err(io::Error::other(reason)),
        };
        let reason = match found.as_deref() {
            Ok([first, ..]) => {
                log(line("resolved URL Host").with("resolved-addr", first.to_string()));
                let addresses = found.iter().flatten();
                return Ok(addresses
                    .map(|address| format!("{}://{address}", url.scheme()))
                    .collect());
            }
            Ok([]) => "no such host".to_owned(),
            Err(error) => os_error_text(error),
        };
        log(Line::warn("failed to resolve URL Host")
            .display("url", url)
            .with("host", host)
            .with("retry-interval", "1s")
            .with("error", reason.as_str()));
        if Instant::now() + RESOLVE_INTERVAL >= deadline {
            return Err(Mismatch::Unresolved {
                url: url.to_string(),
                reason,
            });
        }
        std::thread::sleep(RESOLVE_INTERVAL);
    }
}

/// Describes which list lacks which URLs.
fn explain(name: &str, advertised: &[Url], configured: &[Url], reason: &Mismatch) -> String {
    let lacking = |these: &[Url], those: &[Url]| {
        let lacking = these.iter().filter(|url| !those.contains(url));
        lacking.cloned().collect::<Vec<_>>()
    };
    let named = |urls: &[Url]| InitialCluster::of(name, urls).to_string();
    let (all, all_named) = (url::join(advertised), named(advertised));
    let missing = lacking(configured, advertised);
    if !missing.is_empty() {
        let missing = named(&missing);
        return format!(
            "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={all} ({reason})"
        );
    }
    let missing = lacking(advertised, configured);
    if !missing.is_empty() {
        let missing = url::join(&missing);
        return format!(
            "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={all_named}"
        );
    }
    format!("failed to resolve {all} to match --initial-cluster={all_named} ({reason})")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(listed: &str, advertised: &str) -> Result<(), String> {
        let cluster = InitialCluster::parse(listed).unwrap();
        let advertised = url::parse_list(advertised).unwrap();
        let checked = cluster.check_advertised("m", &advertised, &|_| {});
        checked.map_err(|error| error.to_string())
    }

    /// The texts are etcd 3.7.1's output for the same input.
    #[test]
    fn advertised_urls_must_be_in_the_initial_cluster() {
        let two = "m=http://b:1,n=http://c:1,m=http://a:1";
        assert_eq!(check(two, "http://b:1,http://a:1"), Ok(()));
        assert_eq!(check("m=http://127.0.0.1:1", "http://127.0.0.1:1"), Ok(()));
        for (listed, advertised, text) in [
            (
                "n=http://a:1",
                "http://a:1",
                "couldn't find local name \"m\" in the initial cluster configuration",
            ),
            (
                "m=http://127.0.0.1:1",
                "http://localhost:2380",
                "--initial-cluster has m=http://127.0.0.1:1 but missing from \
                 --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \
                 \"http://localhost:2380\" != \"http://127.0.0.1:1\")",
            ),
            (
                "m=http://10.0.0.1:1",
                "http://10.0.0.1:1,http://10.0.0.2:1",
                "--initial-advertise-peer-urls has http://10.0.0.2:1 but missing from \
                 --initial-cluster=m=http://10.0.0.1:1,m=http://10.0.0.2:1",
            ),
        ] {
            assert_eq!(check(listed, advertised), Err(text.to_owned()));
        }
    }

    #[test]
    fn any_address_of_a_host_matches() {
        let places = |hosts: &[&str]| -> Vec<Vec<String>> {
            let addresses = |host: &&str| host.split(' ').map(str::to_owned).collect();
            hosts.iter().map(addresses).collect()
        };
        let same = |a: &[&str], b: &[&str]| resolve_to_same_addresses(&places(a), &places(b));
        assert!(same(&["v6 v4", "x"], &["x", "v4"]));
        assert!(!same(&["v6 v4", "v4"], &["v4", "x"]));
        assert!(!same(&["v6 v4"], &["x"]));
    }

    #[test]
    fn a_url_belongs_to_one_member() {
        let check = |text| {
            InitialCluster::parse(text)
                .unwrap()
                .check_duplicates()
                .map_err(|error| error.to_string())
        };
        assert_eq!(check("a=http://a:1,b=http://b:1"), Ok(()));
        assert_eq!(
            check("b=http://a:1,a=http://a:1").unwrap_err(),
            "initial cluster a=http://a:1,b=http://a:1 has duplicate url"
        );
    }

    /// IDs of a real etcd 3.7.1 cluster.
    #[test]
    fn member_ids_match_upstream() {
        let urls = [31001, 31011, 31021].map(|port| format!("http://127.0.0.1:{port}"));
        let text = format!("a={},b={},c={}", urls[0], urls[1], urls[2]);
        let cluster = InitialCluster::parse(&text).unwrap();
        for (token, ids, cluster_id) in [
            (
                "etcd-cluster",
                [0x1962427ae06fde84, 0x64aee1ecd2cd09aa, 0xce43ac72f18eefe],
                0x892854e02577c1a6,
            ),
            (
                "tk",
                [0xb60c913cf93acf0, 0x5a4c70ebef4635fc, 0x45877910f6c195f0],
                0xc454bc045083d0c2,
            ),
        ] {
            let members = cluster.with_ids(token).unwrap();
            let found: std::collections::BTreeSet<u64> = members.iter().map(|m| m.id).collect();
            assert_eq!(found, ids.into_iter().collect());
            let ids = members
                .iter()
                .map(|member| etcd_base::types::MemberId(member.id));
            assert_eq!(etcd_core::membership::cluster_id(ids).0, cluster_id);
        }
    }
}
