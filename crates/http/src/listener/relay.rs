//! Relays a connection from the peer port to the host's PKI agent. TLS is end to end, so this
//! process never sees a CA key or a token (ADR 34).

use std::path::Path;
use std::time::Duration;

use tokio::net::UnixStream;

use super::socket::Socket;

/// A connection carries one request, and occupies a connection slot of the peer listeners.
const DURATION_MAX: Duration = Duration::from_secs(60);

pub(super) async fn relay(mut socket: Socket, agent: &Path) {
    let copy = async {
        let mut agent = UnixStream::connect(agent).await?;
        tokio::io::copy_bidirectional(&mut socket, &mut agent).await
    };
    if let Ok(Err(error)) = tokio::time::timeout(DURATION_MAX, copy).await {
        tracing::debug!(%error, "failed to relay a connection to the PKI agent");
    }
}
