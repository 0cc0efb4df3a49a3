//! Divides the process's file descriptors among the listeners.

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use etcd_http::listener::ConnectionLimits;

/// File descriptors reserved for everything except connections.
const FILES_MAX: u64 = 50;
/// Metrics listeners and peer listeners each get one in this many descriptors.
const SHARE: u64 = 16;
/// Minimum number of descriptors for metrics listeners, and for peer listeners.
const SHARE_MIN: u64 = 50;
/// If there are fewer connections for clients, the log says how to get more.
const CLIENTS_FEW: usize = 1000;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DescriptorError {
    #[error("file descriptor limit: {0}")]
    Unknown(Errno),
    #[error(
        "file descriptor limit of etcd process is too low; please set higher: it is {descriptors}, and more than \
         {reserved} are needed; raise LimitNOFILE of the unit or ulimit -Hn"
    )]
    TooFew { descriptors: u64, reserved: u64 },
}

/// Raises the limit of file descriptors to the maximum, like Go programs do, and divides them.
pub(crate) fn connection_limits() -> Result<ConnectionLimits, DescriptorError> {
    let limit = getrlimit(Resource::RLIMIT_NOFILE);
    let (soft, hard) = limit.map_err(DescriptorError::Unknown)?;
    let limit = match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
        Ok(()) => hard,
        Err(_) => soft,
    };
    let connection_limits = divide(limit)?;
    if connection_limits.clients < CLIENTS_FEW {
        tracing::warn!(
            limit,
            "max-client-connections" = connection_limits.clients,
            "the file descriptor limit is low and restricts the number of connections; raise LimitNOFILE of the unit or ulimit -Hn"
        );
    }
    Ok(connection_limits)
}

/// Clients get as many connections as in etcd, unless the other listeners need them.
fn divide(descriptors: u64) -> Result<ConnectionLimits, DescriptorError> {
    let share = (descriptors / SHARE).max(SHARE_MIN);
    let reserved = FILES_MAX + 2 * share;
    if descriptors <= reserved {
        return Err(DescriptorError::TooFew {
            descriptors,
            reserved,
        });
    }
    let connection_limits = |descriptors| usize::try_from(descriptors).unwrap_or(usize::MAX);
    Ok(ConnectionLimits {
        clients: connection_limits(descriptors - reserved),
        metrics: connection_limits(share),
        peers: connection_limits(share),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_descriptor_limit_is_raised_and_divided() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard.min(512), hard).unwrap();
        let divided = connection_limits().unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
        assert_eq!(divided, divide(hard).unwrap());

        // etcd leaves 250 of 400 to clients.
        let few = ConnectionLimits {
            clients: 250,
            metrics: 50,
            peers: 50,
        };
        assert_eq!(divide(400), Ok(few));
        assert_eq!(divide(524_288).unwrap().clients, 458_702);
        let rejected = divide(150).unwrap_err().to_string();
        let etcds = "file descriptor limit of etcd process is too low; please set higher";
        assert!(rejected.starts_with(etcds), "{rejected}");
    }
}
