//! Accounts and reservations, through meters.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::poll;

use super::*;
use crate::Overloaded;
use etcd_base::types::LeaseId;

const MIB: usize = 1 << 20;

fn meter(clients: &Arc<Clients>, user: &str, host: u32, port: u16) -> Meter {
    let address = SocketAddr::from(((0x0a00_0000 + host).to_be_bytes(), port));
    let meter = Meter::new(
        clients,
        "/etcdserverpb.KV/Range",
        false,
        Connection::new(Some(address)),
        None,
    );
    meter.identify(user);
    meter
}

fn call(clients: &Arc<Clients>, user: &str, host: u32, port: u16, milliseconds: u64) {
    let meter = meter(clients, user, host, port);
    meter.received(10);
    meter.used(Duration::from_millis(milliseconds));
}

fn rows(clients: &Clients) -> Vec<String> {
    let rows = clients.report().clients.into_iter();
    rows.map(|row| {
        format!(
            "{}@{} {} {}",
            row.user,
            row.address,
            row.requests,
            row.used_microseconds / 1000
        )
    })
    .collect()
}

#[test]
fn the_polling_of_the_console_is_no_expensive_request() {
    let clients = Clients::new(0);
    for method in [
        "/inspectpb.Inspection/Overview",
        "/inspectpb.Inspection/Usage",
    ] {
        let meter = Meter::new(&clients, method, false, Connection::new(None), None);
        meter.used(Duration::from_millis(50));
    }
    let requests = clients.report().requests;
    assert_eq!((requests.len(), &*requests[0].operation), (1, "Usage"));
}

#[test]
fn many_short_connections_add_up_and_leave_the_window() {
    let clients = Clients::new(0);
    call(&clients, "a", 1, 1, 60);
    call(&clients, "", 1, 2, 1);
    (0..100).for_each(|port| call(&clients, "b", 2, port, 1));
    assert_eq!(
        rows(&clients),
        ["b@10.0.0.2 100 100", "a@10.0.0.1:1 1 60", "@10.0.0.1:2 1 1"]
    );
    let requests = clients.report().requests;
    assert_eq!(
        (requests.len(), &*requests[0].user, &*requests[0].operation),
        (20, "a", "Range")
    );

    let watching = meter(&clients, "w", 3, 3);
    watching.add_watchers(2);
    (0..2).for_each(|_| clients.advance(Instant::now()));
    assert_eq!(rows(&clients).len(), 4);
    clients.advance(Instant::now() + Duration::from_secs(301));
    assert_eq!(rows(&clients), ["w@10.0.0.3:3 0 0"]);
    assert_eq!(
        (
            clients.report().clients[0].watchers,
            clients.report().requests.len()
        ),
        (2, 0)
    );
}

#[test]
fn the_table_is_bounded_and_loses_no_count() {
    let clients = Clients::new(0);
    (0..20_000).for_each(|host| call(&clients, "", host, host as u16, 0));
    let accounts = clients.accounts.all();
    assert_eq!(accounts.len(), 8192 + 4096 + 1);
    assert_eq!(
        accounts
            .iter()
            .map(|(_, account)| account.recent()[0])
            .sum::<u64>(),
        20_000
    );
}

#[test]
fn a_lease_belongs_to_its_last_client_until_it_is_revoked() {
    let clients = Clients::new(0);
    let leases = || {
        clients
            .report()
            .clients
            .into_iter()
            .map(|row| (row.user, row.leases))
            .collect::<Vec<_>>()
    };
    meter(&clients, "a", 1, 1).claim_leases(&[1, 2, 3, 4, 5].map(LeaseId), |lease| lease.0 != 5);
    meter(&clients, "b", 1, 2).claim_leases(&[LeaseId(1)], |_| true);
    clients.lease_revoked(LeaseId(2));
    assert_eq!(leases(), [("a".to_owned(), 2), ("b".to_owned(), 1)]);
}

#[tokio::test]
async fn large_requests_wait_and_then_only_their_sender_is_rejected() {
    let clients = Clients::new(16 * MIB as u64);
    let (greedy, modest) = (
        meter(&clients, "greedy", 1, 1),
        meter(&clients, "modest", 1, 2),
    );
    let (mut granted, mut waiting) = (Vec::new(), Vec::new());
    let rejection = loop {
        let mut request = Box::pin(greedy.expect_request(MIB));
        match poll!(&mut request) {
            std::task::Poll::Ready(Ok(reservations)) => granted.push(reservations),
            std::task::Poll::Ready(Err(error)) => break error,
            std::task::Poll::Pending => waiting.push(request),
        }
    };
    assert!(matches!(rejection, Overloaded));
    assert!(
        granted.len() >= 4 && waiting.len() >= 4,
        "{} {}",
        granted.len(),
        waiting.len()
    );
    assert!(matches!(
        poll!(pin!(modest.expect_request(MIB))),
        std::task::Poll::Ready(Ok(_))
    ));
    // One is cancelled while it waits, and the others get their turn.
    drop(waiting.remove(0));
    granted.clear();
    for request in waiting {
        request.await.unwrap();
    }
    assert_eq!(clients.memory_usage().used_bytes, 0);
}
