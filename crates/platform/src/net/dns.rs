//! SRV records, and all addresses and names of hosts. `/etc/hosts` and DNS come first, as in Go
//! (ADR 49).

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::rdata::SRV;
use hickory_resolver::proto::rr::{Name, RData};

use super::hosts_file::HostsFile;
use super::{resolv_conf, resolve};
use etcd_base::go::os_error_text;

/// How long NSS is waited for once DNS has failed.
const NSS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a name server may be silent before the next one is asked as well.
const HEAD_START: Duration = Duration::from_millis(500);

/// A failed lookup. The text is Go's, such as `lookup x on 10.0.0.1:53: no such host`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("lookup {name}{}: {cause}", server.map_or(String::new(), |it| format!(" on {it}")))]
pub struct LookupError {
    pub name: String,
    /// The first name server. `None`: the name is not valid, so no server was asked.
    pub server: Option<SocketAddr>,
    pub cause: LookupFailure,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LookupFailure {
    #[error("no such host")]
    NoSuchHost,
    #[error("server misbehaving")]
    ServerFailure,
    #[error("i/o timeout")]
    Timeout,
    /// The reason that the system or the DNS library gives.
    #[error("{0}")]
    Transport(String),
}

/// A DNS resolver.
pub struct Resolver {
    /// One for each name server; see [`Self::ask_all`].
    servers: Vec<TokioResolver>,
    config: ResolverConfig,
    ndots: usize,
    /// What `/etc/hosts` says comes first.
    hosts: HostsFile,
    /// Whether NSS is asked for hosts that DNS does not know.
    asks_nss: bool,
}

/// The target of an SRV record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceRecord {
    /// Has a dot at its end, as in the record.
    pub host: String,
    pub port: u16,
    /// Targets with higher numbers are only used when all others fail.
    pub priority: u16,
    /// The share among targets of the same priority.
    pub weight: u16,
}

impl From<&SRV> for ServiceRecord {
    fn from(record: &SRV) -> Self {
        Self {
            host: record.target.to_string(),
            port: record.port,
            priority: record.priority,
            weight: record.weight,
        }
    }
}

impl Resolver {
    /// Uses the system's configuration.
    pub fn of_system() -> Self {
        let (config, options) = resolv_conf::of_system();
        Self {
            asks_nss: true,
            ..Self::new(config, options, HostsFile::of_system())
        }
    }

    fn new(config: ResolverConfig, mut options: ResolverOpts, hosts: HostsFile) -> Self {
        options.ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        options.use_hosts_file = ResolveHosts::Never;
        let servers = Vec::from_iter(config.name_servers().iter().map(|server| {
            let alone = ResolverConfig::from_parts(None, Vec::new(), vec![server.clone()]);
            let builder = TokioResolver::builder_with_config(alone, Default::default());
            let resolver = builder.with_options(options.clone()).build();
            resolver.expect("only DNS over TLS and DNSSEC can fail to be set up")
        }));
        Self {
            servers,
            config,
            ndots: options.ndots,
            hosts,
            asks_nss: false,
        }
    }

    /// Hosts and ports of a service such as `_etcd-client._tcp.example.com`, preferred ones first.
    pub async fn services(&self, name: &str) -> Result<Vec<(String, u16)>, LookupError> {
        let records = self.service_records(name).await?.into_iter();
        Ok(records.map(|record| (record.host, record.port)).collect())
    }

    /// The SRV records of a service, with their priorities and weights.
    pub async fn service_records(&self, name: &str) -> Result<Vec<ServiceRecord>, LookupError> {
        let found = self.search(name, |name| {
            self.ask_all(move |server| server.srv_lookup(name.clone()))
        });
        let found = found.await?;
        let services = found.answers().iter().filter_map(|it| match &it.data {
            RData::SRV(service) => Some(ServiceRecord::from(service)),
            _ => None,
        });
        let mut records: Vec<_> = services.collect();
        records.sort_by_key(|record| (record.priority, Reverse(record.weight)));
        Ok(records)
    }

    /// All addresses of a host, at least one, those of IPv4 first.
    pub async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, LookupError> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let mut found = self.hosts.addresses(host);
        if found.is_empty() {
            found = match self.search(host, |name| self.addresses_of(name)).await {
                Ok(found) => found,
                Err(reason) => self.addresses_in_nss(host).await.ok_or(reason)?,
            };
        }
        found.sort_by_key(IpAddr::is_ipv6);
        Ok(found)
    }

    async fn addresses_of(&self, name: Name) -> Result<Vec<IpAddr>, NetError> {
        match self.hosts.addresses(&name.to_ascii()) {
            listed if listed.is_empty() => {
                let found = self.ask_all(move |server| server.lookup_ip(name.clone()));
                Ok(found.await?.iter().collect())
            }
            listed => Ok(listed),
        }
    }

    async fn addresses_in_nss(&self, host: &str) -> Option<Vec<IpAddr>> {
        // The C library takes `127.1` and `0x7f000001` for addresses.
        let is_numeric = host
            .rsplit('.')
            .next()?
            .starts_with(|c: char| c.is_ascii_digit());
        if !self.asks_nss || is_numeric {
            return None;
        }
        let found = tokio::time::timeout(NSS_TIMEOUT, resolve(host, 0)).await;
        let found: Vec<_> = found.ok()?.ok()?.iter().map(|it| it.ip()).collect();
        (!found.is_empty()).then_some(found)
    }

    /// The names of the host with this address.
    pub async fn names(&self, address: IpAddr) -> Result<Vec<String>, LookupError> {
        let listed = self.hosts.names(address);
        if !listed.is_empty() {
            return Ok(listed);
        }
        let found = self.ask_all(move |server| server.reverse_lookup(address));
        let found = found.await;
        let found = found.map_err(|error| self.failed(&address.to_string(), Some(error)))?;
        let names = found.answers().iter().filter_map(|it| match &it.data {
            RData::PTR(name) => Some(name.to_string().trim_end_matches('.').to_owned()),
            _ => None,
        });
        Ok(names.collect())
    }

    /// Asks the name servers in their order, as Go does, because a later one is often a public
    /// fallback that denies internal names. Hickory's own pool gives up when one server refuses,
    /// and waits for a silent one although another has said that the name does not exist.
    async fn ask_all<'a, T, F>(
        &'a self,
        ask: impl Fn(&'a TokioResolver) -> F,
    ) -> Result<T, NetError>
    where
        F: Future<Output = Result<T, NetError>>,
    {
        let mut answers = FuturesUnordered::new();
        let mut unasked = self.servers.iter();
        let mut failure = NetError::NoConnections;
        loop {
            if let Some(server) = unasked.next() {
                answers.push(ask(server));
            }
            match tokio::time::timeout(HEAD_START, answers.next()).await {
                Ok(Some(Ok(found))) => return Ok(found),
                Ok(Some(Err(error))) if is_denied_by_zone(&error) => return Err(error),
                Ok(Some(Err(_))) if failure.is_no_records_found() => {}
                Ok(Some(Err(error))) => failure = error,
                Ok(None) => return Err(failure),
                // One server has no such record but gave no SOA, and the others are silent.
                Err(_) if unasked.as_slice().is_empty() && failure.is_no_records_found() => {
                    return Err(failure);
                }
                Err(_) => {}
            }
        }
    }

    /// Asks for a name by itself and in the domains of the search list. If it is found nowhere, a
    /// server that failed is a better reason than one that does not know it.
    async fn search<T, F>(&self, name: &str, ask: impl Fn(Name) -> F) -> Result<T, LookupError>
    where
        F: Future<Output = Result<T, NetError>>,
    {
        let mut failure: Option<NetError> = None;
        for name in self.full_names(name).unwrap_or_default() {
            match ask(name).await {
                Ok(found) => return Ok(found),
                Err(error) => {
                    failure = Some(match failure {
                        Some(former) if !former.is_no_records_found() => former,
                        _ => error,
                    });
                }
            }
        }
        Err(self.failed(name, failure))
    }

    /// A name with enough dots is first tried as it is, and others last. With a dot at the end it
    /// is complete. `None`: it is not valid.
    fn full_names(&self, name: &str) -> Option<Vec<Name>> {
        let mut whole = Name::from_str_relaxed(name).ok()?;
        if whole.is_fqdn() || whole.is_localhost() {
            whole.set_fqdn(true);
            return Some(vec![whole]);
        }
        let dots = name.matches('.').count();
        let domains = self.config.search().iter();
        let in_domains = domains.filter_map(|domain| whole.clone().append_domain(domain).ok());
        let mut names: Vec<_> = in_domains.collect();
        whole.set_fqdn(true);
        if dots >= self.ndots {
            names.insert(0, whole)
        } else {
            names.push(whole)
        }
        Some(names)
    }

    fn failed(&self, name: &str, cause: Option<NetError>) -> LookupError {
        let server = self.config.name_servers().first();
        let server = server.and_then(|it| Some((it.ip, it.connections.first()?.port).into()));
        LookupError {
            name: name.to_owned(),
            server: cause.as_ref().and(server),
            cause: cause.as_ref().map_or(LookupFailure::NoSuchHost, failure),
        }
    }
}

/// Whether the zone itself has no such record. Otherwise another name server may know more.
fn is_denied_by_zone(error: &NetError) -> bool {
    matches!(error, NetError::Dns(DnsError::NoRecordsFound(none)) if none.soa.is_some())
}

fn failure(error: &NetError) -> LookupFailure {
    match error {
        NetError::Dns(DnsError::NoRecordsFound(_)) => LookupFailure::NoSuchHost,
        NetError::Dns(_) => LookupFailure::ServerFailure,
        NetError::Timeout => LookupFailure::Timeout,
        NetError::Io(error) => LookupFailure::Transport(os_error_text(error)),
        _ => LookupFailure::Transport(error.to_string()),
    }
}

#[cfg(any(test, feature = "test-support"))]
impl Resolver {
    /// Queries a name server that serves these records, one per line:
    /// `name SRV priority weight port host`, `name A address`, `name AAAA address` or
    /// `name PTR host`. For `name FAIL` it fails, and for `name HANG` it is silent. The search list
    /// is `search.test`. Also returns the server's address.
    pub async fn of_zone(zone: &str) -> (Self, SocketAddr) {
        use hickory_resolver::config::NameServerConfig;
        use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
        use hickory_resolver::proto::rr::{Record, rdata::PTR};

        let (failing, zone): (Vec<_>, Vec<_>) =
            zone.lines().partition(|line| line.ends_with(" FAIL"));
        let failing = failing.iter().map(|line| line.replace(" FAIL", ""));
        let failing: Vec<_> = failing.collect();

        let (hanging, zone): (Vec<_>, Vec<_>) =
            zone.into_iter().partition(|line| line.ends_with(" HANG"));
        let hanging: Vec<_> = hanging
            .iter()
            .map(|line| line.replace(" HANG", ""))
            .collect();

        let record = |line: &str| {
            let words: Vec<_> = line.split_whitespace().collect();
            let (name, data) = match words[..] {
                [name, "A", address] => (name, RData::A(address.parse().unwrap())),
                [name, "AAAA", address] => (name, RData::AAAA(address.parse().unwrap())),
                [name, "SRV", priority, weight, port, host] => {
                    let number = |text: &str| text.parse().unwrap();
                    let host = Name::from_ascii(host).unwrap();
                    let service = SRV::new(number(priority), number(weight), number(port), host);
                    (name, RData::SRV(service))
                }
                [name, "PTR", host] => (name, RData::PTR(PTR(Name::from_ascii(host).unwrap()))),
                _ => panic!("{line:?} is no record"),
            };
            Record::from_rdata(Name::from_ascii(name).unwrap(), 60, data)
        };
        let records: Vec<Record> = zone.into_iter().map(record).collect();
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            loop {
                let (length, from) = socket.recv_from(&mut bytes).await.unwrap();
                let question = Message::from_vec(&bytes[..length]).unwrap();
                let query = question.queries[0].clone();
                if hanging.contains(&query.name().to_string()) {
                    continue;
                }
                let mut response = Message::response(question.metadata.id, OpCode::Query);
                for record in &records {
                    if &record.name == query.name() && record.record_type() == query.query_type() {
                        response.add_answer(record.clone());
                    }
                }
                response.metadata.response_code = match response.answers.is_empty() {
                    true if failing.contains(&query.name().to_string()) => ResponseCode::ServFail,
                    true => ResponseCode::NXDomain,
                    false => ResponseCode::NoError,
                };
                response.metadata.recursion_available = true;
                response.add_query(query);
                socket
                    .send_to(&response.to_vec().unwrap(), from)
                    .await
                    .unwrap();
            }
        });
        let mut server = NameServerConfig::udp(address.ip());
        server.connections[0].port = address.port();
        let search = vec![Name::from_ascii("search.test.").unwrap()];
        let config = ResolverConfig::from_parts(None, search, vec![server]);
        let hosts = HostsFile::new(
            b"10.0.9.1 Known\n2001:db8::9 known\n10.0.9.2 short.search.test # f\xfcr",
        );
        (Self::new(config, ResolverOpts::default(), hosts), address)
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::config::NameServerConfig;
    use hickory_resolver::proto::op::{Message, OpCode, ResponseCode};
    use hickory_resolver::proto::rr::{Record, rdata::SOA};

    use super::*;

    /// A name server that gives every query this response. `None`: it is silent. Only a denial of
    /// the whole name comes with an SOA record.
    async fn responding(code: Option<ResponseCode>) -> NameServerConfig {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            loop {
                let (length, from) = socket.recv_from(&mut bytes).await.unwrap();
                let Some(code) = code else { continue };
                let question = Message::from_vec(&bytes[..length]).unwrap();
                let mut response = Message::response(question.metadata.id, OpCode::Query);
                response.metadata.response_code = code;
                response.add_query(question.queries[0].clone());
                let zone = Name::from_ascii("ex.test.").unwrap();
                let soa = SOA::new(zone.clone(), zone.clone(), 1, 60, 60, 60, 60);
                if code == ResponseCode::NXDomain {
                    response.add_authority(Record::from_rdata(zone, 60, RData::SOA(soa)));
                }
                let response = response.to_vec().unwrap();
                socket.send_to(&response, from).await.unwrap();
            }
        });
        let mut server = NameServerConfig::udp(address.ip());
        server.connections[0].port = address.port();
        server.trust_negative_responses = false;
        server
    }

    fn asking(servers: Vec<NameServerConfig>) -> Resolver {
        let config = ResolverConfig::from_parts(None, Vec::new(), servers);
        Resolver::new(config, ResolverOpts::default(), HostsFile::new(b""))
    }

    #[tokio::test]
    async fn one_broken_name_server_does_not_change_the_result() {
        let (knowing, _) = Resolver::of_zone("m1.ex.test. A 10.0.0.1").await;
        for code in [None, Some(ResponseCode::Refused)] {
            let good = knowing.config.name_servers()[0].clone();
            let resolver = asking(vec![responding(code).await, good]);
            let found = addresses(&resolver, "m1.ex.test.").await;
            assert_eq!(found.unwrap(), ["10.0.0.1"]);
            let denying = responding(Some(ResponseCode::NXDomain)).await;
            let resolver = asking(vec![responding(code).await, denying]);
            let error = resolver.services("_x._tcp.ex.test.").await.unwrap_err();
            assert_eq!(error.cause, LookupFailure::NoSuchHost);
        }
    }

    #[tokio::test]
    async fn a_fallback_is_not_asked_while_the_first_name_server_answers() {
        let (knowing, _) = Resolver::of_zone("m1.ex.test. A 10.0.0.1").await;
        let good = knowing.config.name_servers()[0].clone();
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        silent.set_nonblocking(true).unwrap();
        let mut fallback = good.clone();
        fallback.connections[0].port = silent.local_addr().unwrap().port();
        let resolver = asking(vec![good, fallback]);
        let found = addresses(&resolver, "m1.ex.test.").await;
        assert_eq!(found.unwrap(), ["10.0.0.1"]);
        assert!(silent.recv(&mut [0; 512]).is_err());
        // This denial has no SOA record.
        let denied = tokio::time::timeout(8 * HEAD_START, resolver.services("_x._tcp.ex.test."));
        let error = denied.await.unwrap().unwrap_err();
        assert_eq!(error.cause, LookupFailure::NoSuchHost);
    }

    #[tokio::test]
    async fn an_empty_answer_does_not_wait_for_a_silent_name_server() {
        let empty = responding(Some(ResponseCode::NoError)).await;
        let resolver = asking(vec![empty, responding(None).await]);
        let denied = tokio::time::timeout(8 * HEAD_START, resolver.services("_x._tcp.ex.test."));
        let error = denied.await.unwrap().unwrap_err();
        assert_eq!(error.cause, LookupFailure::NoSuchHost);
    }

    #[tokio::test]
    async fn services_come_in_order_and_hosts_have_addresses() {
        let (resolver, server) = Resolver::of_zone(
            "_x._tcp.ex.test. SRV 1 0 1 later.ex.test.\n\
             _x._tcp.ex.test. SRV 0 1 2 lighter.ex.test.\n\
             _x._tcp.ex.test. SRV 0 9 3 first.ex.test.\n\
             first.ex.test. A 10.0.0.1",
        )
        .await;
        let found = resolver.services("_x._tcp.ex.test").await.unwrap();
        let hosts: Vec<_> = found.iter().map(|(host, _)| host.as_str()).collect();
        assert_eq!(
            hosts,
            ["first.ex.test.", "lighter.ex.test.", "later.ex.test."]
        );
        assert_eq!(
            resolver
                .services("_y._tcp.ex.test")
                .await
                .unwrap_err()
                .to_string(),
            format!("lookup _y._tcp.ex.test on {server}: no such host")
        );
    }

    async fn addresses(resolver: &Resolver, host: &str) -> Result<Vec<String>, LookupError> {
        let found = resolver.addresses(host).await?;
        Ok(found.iter().map(IpAddr::to_string).collect())
    }

    #[tokio::test]
    async fn hosts_have_addresses_of_both_families() {
        let (resolver, _) = Resolver::of_zone(
            "both.ex.test. AAAA 2001:db8::1\n\
             both.ex.test. A 10.0.0.1\n\
             new.ex.test. AAAA 2001:db8::2\n\
             known. A 10.0.0.3",
        )
        .await;
        let of = async |host: &str| addresses(&resolver, host).await.unwrap();
        assert_eq!(of("both.ex.test").await, ["10.0.0.1", "2001:db8::1"]);
        assert_eq!(of("new.ex.test.").await, ["2001:db8::2"]);
        assert_eq!(of("::1").await, ["::1"]);
        assert_eq!(of("localhost").await, ["127.0.0.1", "::1"]);
        // `/etc/hosts` comes first.
        assert_eq!(of("known").await, ["10.0.9.1", "2001:db8::9"]);
        assert_eq!(of("short").await, ["10.0.9.2"]);
    }

    #[tokio::test]
    async fn names_are_also_searched_in_the_hosts_domains() {
        let (resolver, _) = Resolver::of_zone(
            "_x._tcp.inner.search.test. SRV 0 0 1 m1.inner.search.test.\n\
             m1.search.test. A 10.0.0.1",
        )
        .await;
        let found = resolver.services("_x._tcp.inner").await.unwrap();
        assert_eq!(found, [("m1.inner.search.test.".to_owned(), 1)]);
        assert!(resolver.services("_x._tcp.inner.").await.is_err());
        assert_eq!(addresses(&resolver, "m1").await.unwrap(), ["10.0.0.1"]);
    }

    #[tokio::test]
    async fn a_name_server_failure_is_not_reported_as_no_such_host() {
        let (resolver, server) = Resolver::of_zone("_x._tcp.ex.test. FAIL\nm1. FAIL").await;
        for (name, found) in [
            (
                "_x._tcp.ex.test",
                resolver.services("_x._tcp.ex.test").await.err(),
            ),
            ("m1", resolver.addresses("m1").await.err()),
        ] {
            let text = format!("lookup {name} on {server}: server misbehaving");
            assert_eq!(found.unwrap().to_string(), text);
        }
    }
}
