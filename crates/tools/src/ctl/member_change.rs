//! Shared by the membership commands: parsing URLs, and printing how to start a new member.
//!
//! A server rejects a change that could cause quorum loss, and counts only members that have been
//! connected to it for five seconds. A replacement makes several changes in a row, so it retries
//! those that come too early. `member add` and `member remove` do not: scripts expect an immediate
//! response.

use std::time::Duration;

use tokio::time::Instant;

use crate::print::{Display, Format, say};
use crate::progress;
use etcd_base::go::quote;
use etcd_base::pb::etcdserverpb as pb;
use etcd_cli::exit::Failure;
use etcd_client::Error;
use etcd_platform::net::Url;

const TOO_EARLY: &str = "etcdserver: unhealthy cluster";
/// Interval between attempts.
const INTERVAL: Duration = Duration::from_secs(1);

/// Makes a change, and repeats it for up to `timeout` as long as too few members count as
/// connected.
pub(super) async fn once_settled<T>(
    timeout: Duration,
    change: impl AsyncFn() -> Result<T, Error>,
) -> Result<T, Error> {
    let began = Instant::now();
    let mut shown = None;
    loop {
        match change().await {
            Err(error) if error.is(TOO_EARLY) && began.elapsed() < timeout => {
                let why = "waiting until the members have been connected for 5 seconds";
                shown.get_or_insert_with(|| progress::spinner(why));
                tokio::time::sleep(INTERVAL).await;
            }
            made => return made,
        }
    }
}

/// Prints the variables with which to start the new member, unless the output is for programs.
pub(super) fn print_start_variables(
    display: &Display,
    name: &str,
    given: &str,
    response: &pb::MemberAddResponse,
) -> Result<(), Failure> {
    if display.format != Format::Simple {
        return Ok(());
    }
    let added = response.member.as_ref().map_or(0, |member| member.id);
    let members = response.members.iter().flat_map(|member| {
        let is_added = member.id == added;
        let name = if is_added { name } else { &member.name };
        let urls = member.peer_ur_ls.iter();
        urls.map(move |url| format!("{name}={url}"))
    });
    let cluster = members.collect::<Vec<_>>().join(",");
    let [name, cluster, given] = [name, &cluster, given].map(quote);
    say(format_args!(
        "\nETCD_NAME={name}\nETCD_INITIAL_CLUSTER={cluster}\n\
         ETCD_INITIAL_ADVERTISE_PEER_URLS={given}\nETCD_INITIAL_CLUSTER_STATE=\"existing\""
    ))
}

pub(super) fn peer_urls(given: &str) -> Result<Vec<String>, Failure> {
    if given.is_empty() {
        return Err(Failure::args("member peer urls not provided"));
    }
    Ok(given.split(',').map(str::to_owned).collect())
}

/// Rejects peer URLs that a server would not accept.
pub(super) fn check_urls(urls: &[String]) -> Result<(), Failure> {
    let checked = urls.iter().try_for_each(|url| Url::parse(url).map(drop));
    checked.map_err(Failure::error)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn rejected(text: &str) -> Error {
        Error::Etcd {
            code: tonic::Code::Unavailable,
            text: text.to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_retried_only_while_members_are_not_connected() {
        for (settled_after, text, made, attempts) in [
            (0, TOO_EARLY, true, 1),
            (5, TOO_EARLY, true, 6),
            (60, TOO_EARLY, false, 6),
            (5, "etcdserver: no leader", false, 1),
        ] {
            let (began, count) = (Instant::now(), Cell::new(0));
            let change = async || {
                count.set(count.get() + 1);
                if began.elapsed() >= Duration::from_secs(settled_after) {
                    Ok(())
                } else {
                    Err(rejected(text))
                }
            };
            let result = once_settled(Duration::from_secs(5), change).await;
            assert_eq!(result, if made { Ok(()) } else { Err(rejected(text)) });
            assert_eq!(count.get(), attempts, "{text} after {settled_after} s");
        }
    }
}
