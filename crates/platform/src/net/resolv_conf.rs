//! The system's configuration for DNS, `/etc/resolv.conf`.
//!
//! As in Go's library, whatever is unknown or malformed is ignored, and a host without name servers
//! queries localhost.

use std::net::{SocketAddr, SocketAddrV6};
use std::time::Duration;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::proto::rr::Name;
use resolv_conf::{Config, ScopedIp};

const FILE: &str = "/etc/resolv.conf";
/// Further name servers are ignored.
const NAME_SERVERS_MAX: usize = 3;
const DOTS_MAX: usize = 15;

/// The configuration of this host.
pub(super) fn of_system() -> (ResolverConfig, ResolverOpts) {
    let file = std::fs::read(FILE).unwrap_or_default();
    let host = nix::unistd::gethostname().unwrap_or_default();
    parse(&file, &host.to_string_lossy())
}

fn parse(file: &[u8], host: &str) -> (ResolverConfig, ResolverOpts) {
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    let text = String::from_iter(text.split_inclusive(char::is_whitespace).map(numbered_zone));
    let (conf, _ignored) = Config::parse_with_errors(text.as_bytes());
    let mut options = ResolverOpts::default();
    options.ndots = DOTS_MAX.min(conf.ndots as usize);
    options.timeout = Duration::from_secs(conf.timeout.max(1).into());
    options.attempts = conf.attempts.max(1) as usize;
    options.edns0 = conf.edns0;
    // When hickory chooses the port, it drops the zone of a link-local source address.
    options.os_port_selection = true;
    let search = match (conf.get_search(), conf.get_domain()) {
        (None, None) => Vec::from_iter(host.split_once('.').and_then(|(_, domain)| name(domain))),
        _ => conf
            .get_last_search_or_domain()
            .filter_map(|it| name(it))
            .collect(),
    };
    let addresses = conf.get_nameservers_or_local().into_iter();
    let servers = addresses.filter_map(|address| server(address, conf.use_vc));
    let servers = servers.take(NAME_SERVERS_MAX).collect();
    (ResolverConfig::from_parts(None, search, servers), options)
}

fn name(text: &str) -> Option<Name> {
    let mut name = Name::from_str_relaxed(text).ok()?;
    name.set_fqdn(true);
    (!name.is_root()).then_some(name)
}

/// Replaces the interface in an address with its index, because the parser rejects names such as
/// `br-lan` and `eth0.100`.
fn numbered_zone(word: &str) -> String {
    let numbered = word.trim_end().split_once('%').and_then(|(address, zone)| {
        let index = nix::net::if_::if_nametoindex(zone).ok()?;
        let space = &word[word.trim_end().len()..];
        Some(format!("{address}%{index}{space}"))
    });
    numbered.unwrap_or_else(|| word.to_owned())
}

/// `None`: the address is link-local, and this host has no address on that link.
fn server(address: ScopedIp, over_tcp_only: bool) -> Option<NameServerConfig> {
    // Hickory takes no zone, so the source address must select the interface.
    let source = match &address {
        ScopedIp::V6(_, Some(zone)) => Some(link_local_address(zone)?),
        _ => None,
    };
    let udp = (!over_tcp_only).then(ConnectionConfig::udp);
    let mut connections = Vec::from_iter(udp.into_iter().chain([ConnectionConfig::tcp()]));
    connections.iter_mut().for_each(|it| it.bind_addr = source);
    // The next name server may know a name that this one does not.
    let trusts_negative_responses = false;
    Some(NameServerConfig::new(
        address.into(),
        trusts_negative_responses,
        connections,
    ))
}

/// This host's address on a link, which `zone` gives by the name or index of its interface.
fn link_local_address(zone: &str) -> Option<SocketAddr> {
    nix::ifaddrs::getifaddrs().ok()?.find_map(|interface| {
        let address = SocketAddrV6::from(*interface.address?.as_sockaddr_in6()?);
        let is_in_zone = interface.interface_name == zone || zone.parse() == Ok(address.scope_id());
        (is_in_zone && address.ip().is_unicast_link_local()).then_some(address.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Read {
        servers: Vec<String>,
        search: Vec<String>,
        options: ResolverOpts,
    }

    fn read(file: impl AsRef<[u8]>) -> Read {
        let (config, options) = parse(file.as_ref(), "m1.corp.test");
        let servers = config.name_servers().iter();
        Read {
            servers: servers.map(|one| one.ip.to_string()).collect(),
            search: config.search().iter().map(Name::to_string).collect(),
            options,
        }
    }

    #[test]
    fn without_a_file_localhost_is_queried() {
        for text in ["", "# nothing\n", "nameserver\nnameserver localhost\n"] {
            let read = read(text);
            assert_eq!(read.servers, ["127.0.0.1", "::1"], "{text}");
            assert_eq!(read.search, ["corp.test."], "{text}");
        }
    }

    #[test]
    fn files_of_any_editor_are_read() {
        let marked = "\u{feff}nameserver 10.0.0.1\r\n";
        for file in [
            marked.into(),
            Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes)),
            b"  nameserver 10.0.0.1 # f\xfcr alle".to_vec(),
        ] {
            assert_eq!(read(file).servers, ["10.0.0.1"]);
        }
    }

    #[test]
    fn an_interface_is_given_to_the_parser_as_its_index() {
        assert_eq!(numbered_zone("fe80::1%lo\n"), "fe80::1%1\n");
        assert_eq!(numbered_zone("fe80::1%none0 "), "fe80::1%none0 ");
    }

    #[test]
    fn unknown_lines_are_ignored() {
        let read = read(
            "; made by hand\n\
             domain old.test\n\
             search ex.test  sub.ex.test. .\n\
             frobnicate yes\n\
             nameserver 10.0.0.1 # first\r\n\
             nameserver fe80::1%none0\n\
             nameserver 10.0.0.999\n\
             nameserver 2001:db8::1\n\
             nameserver 10.0.0.4\n\
             nameserver 10.0.0.5\n\
             options no-such-option ndots:5 timeout:0 attempts:x trust-ad\n",
        );
        assert_eq!(read.servers, ["10.0.0.1", "2001:db8::1", "10.0.0.4"]);
        assert_eq!(read.search, ["ex.test.", "sub.ex.test."]);
        assert_eq!(read.options.ndots, 5);
        assert_eq!(read.options.timeout, Duration::from_secs(1));
        assert_eq!(read.options.attempts, ResolverOpts::default().attempts);
    }
}
