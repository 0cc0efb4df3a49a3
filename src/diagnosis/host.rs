//! The IP addresses of this host.

use std::net::IpAddr;

use etcd_platform::net::Url;

/// The addresses of this host's interfaces, except for link-local ones.
pub(crate) fn local_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v6 = address.as_sockaddr_in6().map(|address| address.ip());
        let v6 = v6
            .filter(|address| !address.is_unicast_link_local())
            .map(IpAddr::V6);
        v6.or_else(|| Some(IpAddr::V4(address.as_sockaddr_in()?.ip())))
    });
    addresses.collect()
}

/// Whether the URL has an IP address at which other hosts reach this one. Names are not resolved.
pub(crate) fn is_local(url: &Url) -> bool {
    !url.is_loopback() && ip(url).is_some_and(|address| local_addresses().contains(&address))
}

pub(super) fn ip(url: &Url) -> Option<IpAddr> {
    url.host().parse().ok()
}
