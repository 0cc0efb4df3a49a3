//! Members listed in DNS: the SRV records `_etcd-server-ssl._tcp` and `_etcd-server._tcp` of a
//! domain.
//!
//! A record is about this member if its host has the address of a URL that the member advertises.
//! All others get numbers for names, until they publish their own.

use std::error::Error;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;

use etcd_base::types::BoxError;
use etcd_config::{Config, InitialCluster};
use etcd_platform::logging::{Line, emit};
use etcd_platform::net::{Address, Resolver, Url};

/// Why DNS does not name the members. The texts are etcd's.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum DnsError {
    /// There is no resolver, or a name has no records.
    #[error(transparent)]
    Lookup(SharedError),
    #[error("error querying DNS SRV records for _{service} {cause}")]
    Service { service: String, cause: Box<Self> },
    #[error(
        "bootstrap at {found} from DNS for {service} has scheme mismatch with expected peer {advertised}"
    )]
    SchemeMismatch {
        found: String,
        service: String,
        advertised: Url,
    },
    /// Neither service lists a member.
    #[error("{}", lines(.0))]
    NoMembers(Vec<Self>),
    #[error("cannot find local etcd member {name:?} in SRV records")]
    NotListed { name: String },
    #[error("the numbers of this member's records ({listed}) and peer URLs ({advertised}) differ")]
    UnequalUrls { listed: usize, advertised: usize },
    /// The URLs make no valid `--initial-cluster`.
    #[error(transparent)]
    Invalid(SharedError),
}

type SharedError = Arc<dyn Error + Send + Sync>;

impl DnsError {
    fn lookup(error: impl Into<BoxError>) -> Self {
        Self::Lookup(error.into().into())
    }

    fn invalid(error: impl Into<BoxError>) -> Self {
        Self::Invalid(error.into().into())
    }

    fn of_service(self, service: &str) -> Self {
        Self::Service {
            service: service.to_owned(),
            cause: Box::new(self),
        }
    }
}

fn lines(errors: &[DnsError]) -> String {
    Vec::from_iter(errors.iter().map(DnsError::to_string)).join("\n")
}

/// The SRV query, and the member that makes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    pub domain: &'a str,
    /// The suffix of the service names; usually empty.
    pub service_suffix: &'a str,
    /// The member's name.
    pub name: &'a str,
    /// Its own peer URLs.
    pub advertised: &'a [Url],
}

impl<'a> Query<'a> {
    /// The query of a member with this configuration.
    pub(crate) fn of(config: &'a Config) -> Self {
        Self {
            domain: &config.cluster.discovery_domain,
            service_suffix: &config.cluster.discovery_domain_suffix,
            name: &config.member.name,
            advertised: &config.cluster.advertise_peer_urls,
        }
    }
}

/// The SRV records of one service.
struct Listed {
    /// The service name, such as `etcd-server-ssl`.
    service: String,
    scheme: &'static str,
    records: Result<Vec<Record>, DnsError>,
}

struct Record {
    url: String,
    whose: RecordOwner,
}

/// The member that an SRV record belongs to.
enum RecordOwner {
    /// This member, matched by this URL.
    Own(SocketAddr, Url),
    Other(Vec<SocketAddr>),
    /// No member: the record's host has no address.
    Unresolved(DnsError),
}

/// The members listed, this one among them.
pub(crate) async fn members_in_dns(query: Query<'_>) -> Result<InitialCluster, DnsError> {
    members(&Resolver::of_system(), query).await
}

async fn members(resolver: &Resolver, query: Query<'_>) -> Result<InitialCluster, DnsError> {
    let lists = look_up(resolver, query).await;
    for list in &lists {
        let members = list.members(query.name);
        let line = Line::info(format!("get cluster for {} SRV", list.base()))
            .with("service-scheme", list.scheme)
            .with("service-name", list.service.as_str())
            .with("server-name", query.name)
            .with("discovery-srv", query.domain)
            .list("advertise-peer-urls", query.advertised)
            .list("found-cluster", members.as_deref().unwrap_or_default());
        emit(match members {
            Ok(_) => line,
            Err(error) => line.display("error", error),
        });
    }
    let (members, errors) = combined(&lists, query.name);
    if !errors.is_empty() {
        emit(Line::warn("failed to resolve during SRV discovery").with("error", lines(&errors)));
    }
    for member in &members {
        let line = Line::info("got bootstrap from DNS for etcd-server");
        emit(line.with("node", member.as_str()));
    }
    with_own(&members, errors, query.name)
}

/// The members of both lists, and what was wrong with either.
fn combined(lists: &[Listed], name: &str) -> (Vec<String>, Vec<DnsError>) {
    let mut members = Vec::new();
    let mut errors = Vec::new();
    for list in lists {
        match list.members(name) {
            Ok(found) => members.extend(found),
            Err(error) => errors.push(error),
        }
    }
    (members, errors)
}

/// The members, if there are any, and this one is among them.
fn with_own(
    members: &[String],
    errors: Vec<DnsError>,
    name: &str,
) -> Result<InitialCluster, DnsError> {
    if members.is_empty() && !errors.is_empty() {
        return Err(DnsError::NoMembers(errors));
    }
    let cluster = InitialCluster::parse(&members.join(",")).map_err(DnsError::invalid)?;
    match cluster.urls_of(name) {
        Ok(_) => Ok(cluster),
        Err(_) => Err(DnsError::NotListed {
            name: name.to_owned(),
        }),
    }
}

async fn look_up(resolver: &Resolver, query: Query<'_>) -> [Listed; 2] {
    let own = own_addresses(resolver, query.advertised).await;
    let dash = if query.service_suffix.is_empty() {
        ""
    } else {
        "-"
    };
    let list = async |base: &str, scheme: &'static str| {
        let service = format!("{base}{dash}{}", query.service_suffix);
        let records = match &own {
            Ok(own) => records(resolver, &service, scheme, query.domain, own).await,
            Err(reason) => Err(reason.clone()),
        };
        Listed {
            service,
            scheme,
            records,
        }
    };
    tokio::join!(
        list("etcd-server-ssl", "https"),
        list("etcd-server", "http")
    )
    .into()
}

/// The addresses that the advertised URLs resolve to.
async fn own_addresses(
    resolver: &Resolver,
    advertised: &[Url],
) -> Result<Vec<(SocketAddr, Url)>, DnsError> {
    let mut own = Vec::new();
    for url in advertised {
        if let Address::Tcp(host, port) = url.address().map_err(DnsError::invalid)? {
            let places = places(resolver, &host, port).await?;
            own.extend(places.into_iter().map(|place| (place, url.clone())));
        }
    }
    Ok(own)
}

/// Resolves a host and port: a host can have addresses of both families.
async fn places(resolver: &Resolver, host: &str, port: u16) -> Result<Vec<SocketAddr>, DnsError> {
    let addresses = resolver
        .addresses(host)
        .await
        .map_err(DnsError::lookup)?
        .into_iter();
    Ok(addresses
        .map(|address| SocketAddr::new(address, port))
        .collect())
}

async fn records(
    resolver: &Resolver,
    service: &str,
    scheme: &str,
    domain: &str,
    own: &[(SocketAddr, Url)],
) -> Result<Vec<Record>, DnsError> {
    let listed = resolver
        .services(&format!("_{service}._tcp.{domain}"))
        .await;
    let listed = listed.map_err(|error| DnsError::lookup(error).of_service(service))?;
    let mut records = Vec::new();
    let found = join_all(
        listed
            .iter()
            .map(|(host, port)| places(resolver, host, *port)),
    )
    .await;
    for ((host, port), found) in listed.into_iter().zip(found) {
        let whose = match found {
            Err(reason) => RecordOwner::Unresolved(reason),
            Ok(places) => match own.iter().find(|(own, _)| places.contains(own)) {
                Some((place, url)) => RecordOwner::Own(*place, url.clone()),
                None => RecordOwner::Other(places),
            },
        };
        let host = host.trim_end_matches('.').to_owned();
        records.push(Record {
            url: format!("{scheme}://{}", Address::Tcp(host, port)),
            whose,
        });
    }
    Ok(records)
}

impl Listed {
    fn base(&self) -> &'static str {
        match self.scheme {
            "https" => "etcd-server-ssl",
            _ => "etcd-server",
        }
    }

    /// `name=url` of each member. Invalid records are an error only if there are no others.
    fn members(&self, name: &str) -> Result<Vec<String>, DnsError> {
        let mut members = Vec::new();
        let mut last_error = None;
        let mut others = 0;
        for record in self.records.as_ref().map_err(DnsError::clone)? {
            match self.mistake(record) {
                Some(error) => last_error = Some(error),
                None if matches!(record.whose, RecordOwner::Own(..)) => {
                    members.push(format!("{name}={}", record.url));
                }
                None => {
                    members.push(format!("{others}={}", record.url));
                    others += 1;
                }
            }
        }
        match last_error.filter(|_| members.is_empty()) {
            Some(error) => Err(error.of_service(&self.service)),
            None => Ok(members),
        }
    }

    /// Why a record does not count.
    fn mistake(&self, record: &Record) -> Option<DnsError> {
        match &record.whose {
            RecordOwner::Unresolved(reason) => Some(reason.clone()),
            RecordOwner::Own(_, url) if url.scheme().to_string() != self.scheme => {
                Some(DnsError::SchemeMismatch {
                    found: record.url.clone(),
                    service: self.service.clone(),
                    advertised: url.clone(),
                })
            }
            _ => None,
        }
    }
}

/// Writes to `text` the records found, which one is this member, and why the others are not. Fails
/// if the member would not start, which the text then explains.
pub(super) async fn explain(
    resolver: &Resolver,
    query: Query<'_>,
    is_joining: bool,
    text: &mut String,
) -> Result<(), DnsError> {
    let lists = look_up(resolver, query).await;
    for list in &lists {
        let _ = writeln!(text, "_{}._tcp.{}", list.service, query.domain);
        match &list.records {
            Err(reason) => {
                let _ = writeln!(text, "  {reason}");
            }
            Ok(records) => {
                for record in records {
                    let _ = writeln!(text, "  {}: {}", record.url, list.verdict(record));
                }
            }
        }
    }
    let (members, errors) = combined(&lists, query.name);
    let checked = with_own(&members, errors, query.name).and_then(|cluster| {
        let listed = cluster.urls_of(query.name).map_or(0, <[_]>::len);
        let advertised = query.advertised.len();
        if listed != advertised && !is_joining {
            return Err(DnsError::UnequalUrls { listed, advertised });
        }
        cluster.check_duplicates().map_err(DnsError::invalid)
    });
    match &checked {
        Ok(()) => {
            let _ = writeln!(text, "initial cluster: {}", members.join(","));
        }
        Err(reason) => {
            let advertised = etcd_platform::net::url::join(query.advertised);
            let _ = writeln!(
                text,
                "error: {reason}\n  fix: this member advertises {advertised}; have a record whose host \
                 has the same address, port and scheme, or change --initial-advertise-peer-urls"
            );
        }
    }
    checked
}

impl Listed {
    fn verdict(&self, record: &Record) -> String {
        if let Some(mistake) = self.mistake(record) {
            return format!("left out: {mistake}");
        }
        match &record.whose {
            RecordOwner::Own(address, url) => format!("this member: {url} is at {address}, too"),
            RecordOwner::Other(places) => {
                let places: Vec<_> = places.iter().map(SocketAddr::to_string).collect();
                let places = places.join(" or ");
                format!("another member: no URL that this one advertises is at {places}")
            }
            RecordOwner::Unresolved(reason) => reason.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZONE: &str = "_etcd-server._tcp.ex.test. SRV 0 9 2380 m1.ex.test.\n\
                        _etcd-server._tcp.ex.test. SRV 0 5 2380 m2.ex.test.\n\
                        _etcd-server._tcp.ex.test. SRV 0 1 2380 gone.ex.test.\n\
                        _etcd-server-ssl._tcp.both.test. SRV 0 0 2380 m1.ex.test.\n\
                        _etcd-server-ssl-blue._tcp.ex.test. SRV 0 0 2380 m1.ex.test.\n\
                        m1.ex.test. A 10.0.0.1\n\
                        m1.ex.test. AAAA 2001:db8::1\n\
                        m2.ex.test. A 10.0.0.2";

    struct Zone {
        resolver: Resolver,
        server: SocketAddr,
        advertised: Vec<Url>,
    }

    impl Zone {
        async fn by(advertised: &str) -> Self {
            let (resolver, server) = Resolver::of_zone(ZONE).await;
            let advertised = etcd_platform::net::url::parse_list(advertised).unwrap();
            Self {
                resolver,
                server,
                advertised,
            }
        }

        fn query<'a>(&'a self, domain: &'a str, service_suffix: &'a str) -> Query<'a> {
            Query {
                domain,
                service_suffix,
                name: "n1",
                advertised: &self.advertised,
            }
        }

        async fn members(&self, domain: &str, suffix: &str) -> Result<String, String> {
            let cluster = members(&self.resolver, self.query(domain, suffix)).await;
            cluster
                .map(|it| it.to_string())
                .map_err(|it| it.to_string())
        }

        /// The report of a check, and whether the member would start.
        async fn check(&self, is_joining: bool) -> (String, bool) {
            let mut text = String::new();
            let checked = explain(
                &self.resolver,
                self.query("ex.test", ""),
                is_joining,
                &mut text,
            )
            .await;
            (text, checked.is_ok())
        }
    }

    #[tokio::test]
    async fn the_record_with_an_advertised_address_identifies_this_member() {
        let asked = Zone::by("http://10.0.0.1:2380").await;
        assert_eq!(
            asked.members("ex.test", "").await.unwrap(),
            "0=http://m2.ex.test:2380,n1=http://m1.ex.test:2380"
        );
        let asked = Zone::by("http://[2001:db8::1]:2380").await;
        assert_eq!(
            asked.members("ex.test", "").await.unwrap(),
            "0=http://m2.ex.test:2380,n1=http://m1.ex.test:2380"
        );
        let asked = Zone::by("https://m1.ex.test:2380").await;
        assert_eq!(
            asked.members("ex.test", "blue").await.unwrap(),
            "n1=https://m1.ex.test:2380"
        );
    }

    /// The texts are those of etcd 3.7.1 for the same records.
    #[tokio::test]
    async fn errors_match_upstream() {
        let asked = Zone::by("http://10.0.0.9:2380").await;
        assert_eq!(
            asked.members("ex.test", "").await.unwrap_err(),
            "cannot find local etcd member \"n1\" in SRV records"
        );
        let asked = Zone::by("http://10.0.0.1:2380").await;
        let server = asked.server;
        let missing = |service: &str, domain: &str| {
            format!(
                "error querying DNS SRV records for _{service} lookup _{service}._tcp.{domain} on \
                 {server}: no such host"
            )
        };
        assert_eq!(
            asked.members("no.test", "").await.unwrap_err(),
            [
                missing("etcd-server-ssl", "no.test"),
                missing("etcd-server", "no.test")
            ]
            .join("\n")
        );
        let mismatch = "error querying DNS SRV records for _etcd-server-ssl bootstrap at \
                        https://m1.ex.test:2380 from DNS for etcd-server-ssl has scheme mismatch with \
                        expected peer http://10.0.0.1:2380";
        assert_eq!(
            asked.members("both.test", "").await.unwrap_err(),
            [mismatch.to_owned(), missing("etcd-server", "both.test")].join("\n")
        );
    }

    #[tokio::test]
    async fn a_check_explains_every_record() {
        let asked = Zone::by("http://10.0.0.1:2380").await;
        let server = asked.server;
        let report = asked.check(false).await;
        let expected = format!(
            "_etcd-server-ssl._tcp.ex.test
  error querying DNS SRV records for _etcd-server-ssl lookup _etcd-server-ssl._tcp.ex.test on {server}: no such host
_etcd-server._tcp.ex.test
  http://m1.ex.test:2380: this member: http://10.0.0.1:2380 is at 10.0.0.1:2380, too
  http://m2.ex.test:2380: another member: no URL that this one advertises is at 10.0.0.2:2380
  http://gone.ex.test:2380: left out: lookup gone.ex.test. on {server}: no such host
initial cluster: n1=http://m1.ex.test:2380,0=http://m2.ex.test:2380
"
        );
        assert_eq!(report, (expected, true));
        let asked = Zone::by("http://10.0.0.9:2380").await;
        let (report, can_start) = asked.check(false).await;
        assert!(!can_start);
        assert!(
            report.contains("\nerror: cannot find local etcd member \"n1\""),
            "{report}"
        );
        assert!(
            report.contains("this member advertises http://10.0.0.9:2380"),
            "{report}"
        );
    }

    #[tokio::test]
    async fn a_check_requires_a_record_for_each_url_of_an_initial_member() {
        let asked = Zone::by("http://10.0.0.1:2380,http://10.0.0.9:2380").await;
        let (report, _) = asked.check(false).await;
        assert!(report.contains("records (1) and peer URLs (2)"), "{report}");
        assert!(asked.check(true).await.1);
    }
}
