//! Stops a process after another process has registered as the same component.
//!
//! The task that learns this from the MDM declares the takeover; the process's main task waits for it and exits.
//! Retrying would be refused forever, and an operator would see two processes that both look alive. Only a result
//! backed by the Raft log counts (a refused command or a linearizable read): a newly elected leader may not know the
//! newest registration yet, and must not stop the process that made it.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

/// A signal that another process has registered as this server or client, so this one must exit. Clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct Takeover(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    why: OnceLock<String>,
    declared: CancellationToken,
}

impl Takeover {
    /// Declares that this process was superseded; `why` is the MDM's reason. Only the first reason is kept.
    pub fn declare(&self, why: String) {
        let _ = self.0.why.set(why);
        self.0.declared.cancel();
    }

    /// Returns the MDM's reason why another process has superseded this one; `None` if none has.
    pub fn why(&self) -> Option<&str> {
        self.0.why.get().map(String::as_str)
    }

    /// Waits until another process has registered with the MDM under this one's name. Cancel-safe.
    pub async fn declared(&self) {
        self.0.declared.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiters_get_the_first_reason() {
        let takeover = Takeover::default();
        assert_eq!(takeover.why(), None);
        let waiting = tokio::spawn({
            let takeover = takeover.clone();
            async move { takeover.declared().await }
        });
        takeover.declare("process 2 registered".into());
        takeover.declare("again".into());
        waiting.await.unwrap();
        assert_eq!(takeover.why(), Some("process 2 registered"));
    }
}
