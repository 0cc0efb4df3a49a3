//! Requests to the members' peer ports, with this member's own credentials. They work on every cluster, whatever its clients need.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use prost::Message;

use super::host::Outcome;
use crate::config::Config;
use crate::doctor::seconds_now;
use crate::server::peer_http;
use etcd_base::pb::inspectpb::MemberReport;
use etcd_core::membership::Member;
use etcd_member::node::REPORT_PATH;
use etcd_member::takeover::StoredMember;
use etcd_platform::net::{HttpClient, Url};

const TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(super) struct PeerPorts(HttpClient);

impl PeerPorts {
    pub(super) fn new(config: &Config) -> Outcome<Self> {
        Ok(Self(peer_http(config)?))
    }

    async fn get(&self, member: &Member, path: &str) -> Result<Response<Bytes>, String> {
        let mut outcome = Err("it has no peer URL".to_owned());
        for url in &member.peer_urls {
            let url = Url::parse(url)?;
            outcome = match tokio::time::timeout(
                TIMEOUT,
                Box::pin(self.0.get(&url, path, RESPONSE_BYTES_MAX)),
            )
            .await
            {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err(format!("no answer within {} s", TIMEOUT.as_secs())),
            };
        }
        outcome
    }

    /// Has a member make a linearizable read. Returns how many seconds its clock is ahead.
    pub(super) async fn probe(&self, member: &Member) -> Result<f64, String> {
        let response = self.get(member, "/downgrade/enabled").await?;
        if response.status().is_success() {
            return Ok(clock_ahead(&response).unwrap_or(0.0));
        }
        Err(String::from_utf8_lossy(response.body()).trim().to_owned())
    }

    /// A member's report, which is empty for upstream etcd, and how many seconds its clock is ahead.
    pub(super) async fn report(
        &self,
        member: &Member,
    ) -> Result<(MemberReport, Option<f64>), String> {
        let response = self.get(member, REPORT_PATH).await?;
        let ahead = clock_ahead(&response);
        let report = match response.status() {
            StatusCode::OK => {
                MemberReport::decode(response.into_body()).map_err(|error| error.to_string())?
            }
            _ => MemberReport::default(),
        };
        Ok((report, ahead))
    }

    /// The members according to a quorum, or else to this member's data.
    pub(super) async fn members(&self, stored: &StoredMember) -> Vec<Member> {
        let asked = stored.membership.members().map(|member| {
            Box::pin(async move {
                self.probe(member).await?;
                let response = self.get(member, "/members").await?;
                serde_json::from_slice::<Vec<Member>>(response.body())
                    .map_err(|error| error.to_string())
            })
        });
        let asked: Vec<_> = asked.collect();
        if !asked.is_empty()
            && let Ok((members, _)) = futures_util::future::select_ok(asked).await
        {
            return members;
        }
        stored.membership.members().cloned().collect()
    }
}

fn clock_ahead(response: &Response<Bytes>) -> Option<f64> {
    let date = response.headers().get(http::header::DATE)?;
    let date = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(date)
        .ok()?;
    // The header has a resolution of one second.
    Some(date.as_second() as f64 + 0.5 - seconds_now())
}
