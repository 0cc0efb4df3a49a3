//! How the members of a new cluster find each other: through DNS, through another etcd (`service`),
//! or through a discovery URL (`by_url`).
//!
//! Each yields what `--initial-cluster` would say, once, before a member has a log.
//! `etcd discovery check` shows DNS records and discovery URLs without registering. Texts of errors
//! and log lines are etcd's.

mod backoff;
mod by_url;
mod dns;
mod service;
mod v2_client;

pub(crate) use by_url::join as join_by_url;
pub(crate) use dns::{Query, members_in_dns};
pub(crate) use service::join;

use etcd_base::disk::RealDisk;
use etcd_config::{Config, Done, EXIT_FAILURE, EXIT_USAGE};
use etcd_member::node::has_begun;
use etcd_platform::net::Resolver;

/// `etcd discovery check`: what discovery returns for a member with this configuration.
pub(crate) fn check(config: &Config) -> Done {
    let query = Query::of(config);
    let url = config.cluster.discovery_url.as_ref();
    if query.domain.is_empty() && url.is_none() {
        let reason = "there is nothing to look up: name a domain with --discovery-srv, or a URL with --discovery";
        return Done::failed(EXIT_USAGE, reason);
    }
    let (member_dir, wal_dir) = (config.member.member_dir(), config.member.wal_dir());
    if url.is_some() && has_begun(&RealDisk, &member_dir, &wal_dir).is_ok_and(|has_data| has_data) {
        return Done {
            stdout: "This member has data, so it does not use its discovery URL.\n".to_owned(),
            ..Done::default()
        };
    }
    let mut stdout = String::new();
    let explained = async {
        match url {
            Some(url) => by_url::explain(url, config, &mut stdout).await.is_ok(),
            None => {
                let is_joining = config.cluster.join_existing;
                let resolver = Resolver::of_system();
                dns::explain(&resolver, query, is_joining, &mut stdout)
                    .await
                    .is_ok()
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let can_start = match runtime {
        Ok(runtime) => runtime.block_on(explained),
        Err(error) => {
            return Done::failed(EXIT_FAILURE, format!("cannot start the runtime: {error}"));
        }
    };
    Done {
        stdout,
        exit_code: if can_start { 0 } else { EXIT_FAILURE },
        ..Done::default()
    }
}
