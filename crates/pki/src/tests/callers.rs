//! Every request of the agent, with every kind of caller.

use super::*;
use crate::protocol::{Request, call};

/// Whether a stranger, the holder of a token, and an enrolled host are served. A new request needs
/// a decision here.
fn decision(request: &Request) -> [bool; 3] {
    match request {
        Request::Check { .. } | Request::Enroll { .. } => [false, true, false],
        Request::Synchronize | Request::Locate | Request::Settings(_) => [false, false, true],
        // A random number, by which a clone is recognized.
        Request::Identify => [true; 3],
    }
}

#[tokio::test]
async fn every_request_admits_only_its_callers() {
    let first = TestHost::initial_member(&generated(now()), now()).await;
    let [stranger, invited, enrolled] = [
        TestHost::new("stranger").await,
        TestHost::new("invited").await,
        TestHost::new("enrolled").await,
    ];
    enrolled.join(&first.invite(1, DAY)).await.unwrap();
    let token = first.invite(9, DAY);
    let other = TestHost::initial_member(&generated(now()), now()).await;
    let foreign = other.invite(9, DAY);
    let callers = [
        (stranger, &foreign),
        (invited, &token),
        (enrolled, &foreign),
    ];
    for (column, (host, token)) in callers.into_iter().enumerate() {
        let (ticket, details) = (token.ticket.clone(), host.details.clone());
        let check = Request::Check {
            ticket: ticket.clone(),
            callback: details.peer_address.clone(),
        };
        let enroll = Request::Enroll { ticket, details };
        for (row, request) in [
            Request::Identify,
            Request::Locate,
            Request::Synchronize,
            Request::Settings(serde_json::Value::Null),
            check,
            enroll,
        ]
        .iter()
        .enumerate()
        {
            let channel = Channel::connect(&first.details.peer_address, &host.key).await;
            let is_served = call(&mut channel.unwrap(), request).await.is_ok();
            assert_eq!(
                is_served,
                decision(request)[column],
                "request {row} of {}",
                host.details.name
            );
        }
    }
}
