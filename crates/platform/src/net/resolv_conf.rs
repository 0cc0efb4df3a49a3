//! The system's configuration for DNS, `/etc/resolv.conf`.
//!
//! It is read by the rules of Go's library: whatever is unknown or malformed is ignored, and a host
//! without name servers queries localhost.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use hickory_resolver::Name;
use hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::proto::xfer::Protocol;

const FILE: &str = "/etc/resolv.conf";
const PORT: u16 = 53;
/// Further name servers are ignored.
const NAME_SERVERS_MAX: usize = 3;
const DOTS_MAX: usize = 15;

/// The configuration of this host.
pub(super) fn of_system() -> (ResolverConfig, ResolverOpts) {
    let file = std::fs::read(FILE).unwrap_or_default();
    let host = nix::unistd::gethostname().unwrap_or_default();
    parse(&String::from_utf8_lossy(&file), &host.to_string_lossy())
}

fn parse(text: &str, host: &str) -> (ResolverConfig, ResolverOpts) {
    let mut options = ResolverOpts::default();
    let mut servers = Vec::new();
    let mut over_tcp_only = false;
    // The domain of the host counts if the file names none.
    let own_domain = host.split_once('.').and_then(|(_, domain)| name(domain));
    let mut search: Vec<Name> = own_domain.into_iter().collect();
    for line in text.lines().filter(|line| !line.starts_with(['#', ';'])) {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => servers.extend(words.next().and_then(server)),
            Some("domain") => search = words.take(1).filter_map(name).collect(),
            Some("search") => search = words.filter_map(name).collect(),
            Some("options") => {
                for option in words {
                    let (key, value) = option.split_once(':').unwrap_or((option, ""));
                    let number = value.parse::<u32>();
                    match (key, number) {
                        ("ndots", Ok(dots)) => options.ndots = DOTS_MAX.min(dots as usize),
                        ("timeout", Ok(seconds)) => {
                            options.timeout = Duration::from_secs(seconds.max(1).into());
                        }
                        ("attempts", Ok(attempts)) => options.attempts = attempts.max(1) as usize,
                        ("edns0", _) => options.edns0 = true,
                        ("use-vc" | "usevc" | "tcp", _) => over_tcp_only = true,
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    servers.truncate(NAME_SERVERS_MAX);
    if servers.is_empty() {
        let own: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        servers.extend(own.map(|address| SocketAddr::new(address, PORT)));
    }
    let protocols: &[Protocol] = if over_tcp_only {
        &[Protocol::Tcp]
    } else {
        &[Protocol::Udp, Protocol::Tcp]
    };
    let servers = servers.iter().flat_map(|address| {
        protocols.iter().map(|protocol| NameServerConfig {
            // The next name server may know more.
            trust_negative_responses: false,
            ..NameServerConfig::new(*address, *protocol)
        })
    });
    let servers: Vec<_> = servers.collect();
    (ResolverConfig::from_parts(None, search, servers), options)
}

fn name(text: &str) -> Option<Name> {
    let mut name = Name::from_str_relaxed(text).ok()?;
    name.set_fqdn(true);
    (!name.is_root()).then_some(name)
}

/// A name server's address. One that is only valid in a link has its interface behind a percent
/// sign.
fn server(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, PORT));
    };
    let index = nix::net::if_::if_nametoindex(interface).ok();
    let index = index.or_else(|| interface.parse().ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, index).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Read {
        servers: Vec<String>,
        search: Vec<String>,
        options: ResolverOpts,
    }

    fn read(text: &str) -> Read {
        let (config, options) = parse(text, "m1.corp.test");
        let servers = config.name_servers().iter();
        let servers = servers.filter(|server| server.protocol == Protocol::Tcp);
        Read {
            servers: servers.map(|one| one.socket_addr.to_string()).collect(),
            search: config.search().iter().map(Name::to_string).collect(),
            options,
        }
    }

    #[test]
    fn without_a_file_localhost_is_queried() {
        for text in ["", "# nothing\n", "nameserver\nnameserver localhost\n"] {
            let read = read(text);
            assert_eq!(read.servers, ["127.0.0.1:53", "[::1]:53"], "{text}");
            assert_eq!(read.search, ["corp.test."], "{text}");
        }
    }

    #[test]
    fn unknown_lines_are_ignored() {
        let read = read(
            "; made by hand\n\
             domain old.test\n\
             search ex.test  sub.ex.test. .\n\
             frobnicate yes\n\
             nameserver 10.0.0.1 # first\r\n\
             nameserver fe80::1%lo\n\
             nameserver 10.0.0.999\n\
             nameserver 2001:db8::1\n\
             nameserver 10.0.0.4\n\
             options no-such-option ndots:5 timeout:0 attempts:x trust-ad\n",
        );
        assert_eq!(
            read.servers,
            ["10.0.0.1:53", "[fe80::1%1]:53", "[2001:db8::1]:53"]
        );
        assert_eq!(read.search, ["ex.test.", "sub.ex.test."]);
        assert_eq!(read.options.ndots, 5);
        assert_eq!(read.options.timeout, Duration::from_secs(1));
        assert_eq!(read.options.attempts, ResolverOpts::default().attempts);
    }
}
