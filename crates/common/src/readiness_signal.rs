//! The moment at which a daemon counts as started: it has accepted its configuration and bound its ports.
//!
//! That is deliberately before it has contacted the cluster. A host must finish booting while the MDMs are down, and a
//! client that connects early waits in the listener's queue.

use std::sync::LazyLock;

use tokio_util::sync::CancellationToken;

static LISTENING: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// Signals that this daemon has bound its ports. Further calls change nothing.
pub fn announce_listening() {
    LISTENING.cancel();
}

/// Waits until this daemon has bound its ports ([`announce_listening`]). Cancel-safe.
pub async fn listening() {
    LISTENING.cancelled().await;
}
