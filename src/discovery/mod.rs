//! How members that know nothing of each other find together: through DNS, or through a discovery service, which is
//! another etcd.
//!
//! Both yield what `--initial-cluster` would say, once, before a member has a log. What DNS says can be looked at
//! beforehand: `etcd discovery check`. Texts of errors and log lines are etcd's.

mod dns;
mod service;

pub use dns::{Query, members_in_dns};
pub use service::join;

use crate::config::{Config, Done, EXIT_FAILURE, EXIT_USAGE};
use etcd_platform::net::Resolver;

/// `etcd discovery check`: what DNS says to a member with this configuration.
pub fn check(config: &Config) -> Done {
    let query = Query::of(config);
    if query.domain.is_empty() {
        let reason = "there is nothing to look up: name a domain with --discovery-srv";
        return Done::failed(EXIT_USAGE, reason);
    }
    let explained = async {
        let resolver = Resolver::of_system().map_err(|reason| format!("{reason}\n"))?;
        dns::explain(&resolver, query).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let explained = match runtime {
        Ok(runtime) => runtime.block_on(explained),
        Err(error) => Err(format!("cannot start the runtime: {error}\n")),
    };
    let (stdout, exit_code) = match explained {
        Ok(text) => (text, 0),
        Err(text) => (text, EXIT_FAILURE),
    };
    Done {
        stdout,
        exit_code,
        ..Done::default()
    }
}
