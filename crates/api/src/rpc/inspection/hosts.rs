//! The members' releases and certificates, from the metrics in their reports.

use std::time::{Duration, Instant};

use tonic::Status;

use crate::rpc::services::Services;
use etcd_base::pb::inspectpb::{HostState, HostsRequest, HostsResponse};
use etcd_http::grpc::Context;

/// How long a member may take to report.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a response is cached for all visitors.
const FRESH: Duration = Duration::from_secs(5);
const RELEASE: &str = "etcd_server_build_info{release=\"";
const EXPIRY: &str = "etcd_tls_certificate_expiry_timestamp_seconds{";
const OWN_USAGES: [&str; 2] = ["usage=\"client\"}", "usage=\"peer\"}"];

impl Services {
    pub(in crate::rpc) async fn hosts(
        &self,
        context: &Context,
        _: HostsRequest,
    ) -> Result<HostsResponse, Status> {
        self.inspection_caller(context).await?;
        let mut latest = self.hosts.lock().await;
        if let Some((_, response)) = latest.as_ref().filter(|it| it.0.elapsed() < FRESH) {
            return Ok(response.clone());
        }
        let mut response = HostsResponse::default();
        for (member, report) in self.node.reports(TIMEOUT).await {
            let state = report.map(|report| describe(member.name, &report.metrics));
            response.hosts.extend(state);
        }
        *latest = Some((Instant::now(), response.clone()));
        Ok(response)
    }
}

fn describe(name: String, metrics: &str) -> HostState {
    let samples = |prefix| {
        metrics
            .lines()
            .filter_map(move |it| it.strip_prefix(prefix))
    };
    let release = samples(RELEASE).find_map(|rest| Some(rest.split_once('"')?.0));
    // A bundle of CAs may contain an expired one that nothing needs.
    let own = samples(EXPIRY).filter(|rest| OWN_USAGES.iter().any(|usage| rest.contains(usage)));
    let seconds = own.filter_map(|rest| rest.rsplit(' ').next()?.parse().ok());
    let mut state = HostState::default();
    state.name = name;
    state.release = release.unwrap_or_default().to_owned();
    state.certificate_expiry = (seconds.reduce(f64::min).unwrap_or(0.0) * 1000.0) as i64;
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_expiry_counts() {
        let mut metrics = format!("{RELEASE}0.7.0\"}} 1\n");
        for (usage, time) in [
            ("client", "2e+09"),
            ("peer", "1900000000"),
            ("peer-ca", "1"),
        ] {
            metrics += &format!("{EXPIRY}subject=\"CN=a 1\",usage=\"{usage}\"}} {time}\n");
        }
        let state = describe("a".to_owned(), &metrics);
        assert_eq!(state.release, "0.7.0");
        assert_eq!(state.certificate_expiry, 1_900_000_000_000);
        assert_eq!(describe("a".to_owned(), "").certificate_expiry, 0);
    }
}
