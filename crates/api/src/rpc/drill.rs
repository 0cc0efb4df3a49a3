//! Which clients a drill serves (ADR 61).
//!
//! Production still lists the standby's client URL, and its credentials work in the drill. A client
//! of production that came there would lose its writes, or take a lock that another client holds.

use std::net::{Ipv4Addr, Ipv6Addr};

use etcd_member::node::Connection;

/// A drill serves gRPC to its own host, where `etcdctl` uses the listed URL. It serves JSON only at
/// localhost, because Patroni often runs beside a member and connects to every listed URL.
pub(super) fn admits(connection: &Connection, is_json: bool) -> bool {
    let Some((client, local)) = connection.address().zip(connection.local_address()) else {
        return true;
    };
    let (client, local) = (client.ip().to_canonical(), local.ip().to_canonical());
    if is_json {
        // Not every loopback address: Debian resolves the host's own name to 127.0.1.1.
        local == Ipv4Addr::LOCALHOST || local == Ipv6Addr::LOCALHOST
    } else {
        client.is_loopback() || client == local
    }
}

#[test]
fn a_drill_serves_only_its_own_host() {
    for (client, local, expected) in [
        ("127.0.0.1", "127.0.0.1", [true, true]),
        ("[::1]", "[::1]", [true, true]),
        ("[::ffff:127.0.0.1]", "[::ffff:127.0.0.1]", [true, true]),
        ("127.0.0.1", "127.0.1.1", [true, false]),
        ("10.0.1.1", "10.0.1.1", [true, false]),
        ("10.0.0.1", "10.0.1.1", [false, false]),
    ] {
        let address = |host| Some(format!("{host}:1").parse().unwrap());
        let connection = Connection::accepted(address(client), address(local));
        let admitted = [false, true].map(|is_json| admits(&connection, is_json));
        assert_eq!(admitted, expected, "from {client} to {local}");
    }
    assert!(admits(&Connection::default(), true));
}
