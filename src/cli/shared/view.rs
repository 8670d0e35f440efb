//! The `--stale` and `--watch` flags of read-only commands.

use std::time::Duration;

use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_timeout,
    },
    cli::env::CommandEnv,
    connection::session::Freshness,
    output::{self, Document},
};

/// Flags of every list, show and status.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ViewArgs {
    #[command(flatten)]
    watch: WatchArgs,
    /// Read from any MDM, even without a leader. The result may be out of date.
    #[arg(long)]
    stale: bool,
}

/// The flag `--watch` alone, for a list that does not come from the MDMs.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct WatchArgs {
    /// Refresh until interrupted: every 2s, or at the given interval.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s",
          value_parser = parse_timeout)]
    watch: Option<Duration>,
}

impl ViewArgs {
    pub(crate) fn freshness(&self) -> Freshness {
        if self.stale { Freshness::Stale } else { Freshness::Linearizable }
    }

    /// Fetches and prints a command's output once, or repeatedly with `--watch`.
    pub(crate) async fn show(
        &self,
        env: &CommandEnv,
        fetch: impl AsyncFn() -> Result<Document, Failure>,
    ) -> Result<(), Failure> {
        self.repeat(async || env.print(&fetch().await?)).await
    }

    /// Like [`repeat`](Self::repeat), for the commands that diagnose an outage. Without a leader they show what any MDM
    /// last knew, and still fail.
    pub(crate) async fn repeat_or_stale(
        &self,
        render: impl AsyncFn(Freshness) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.repeat(async || {
            let result = render(self.freshness()).await;
            if !self.stale && result.as_ref().is_err_and(|failure| failure.exit() == Exit::Unreachable) {
                drop(render(Freshness::Stale).await);
            }
            result
        })
        .await
    }

    /// See [`WatchArgs::repeat`].
    pub(crate) async fn repeat(&self, render: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
        self.watch.repeat(render).await
    }
}

impl WatchArgs {
    /// Runs the closure once, or repeatedly with `--watch`. There a failure is printed and the loop continues, so that
    /// a leader failover can be watched.
    pub(crate) async fn repeat(&self, render: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
        let Some(period) = self.watch else { return render().await };
        loop {
            output::clear_screen()?;
            if let Err(failure) = render().await {
                eprintln!("error: {failure}");
            }
            tokio::select! {
                () = tokio::time::sleep(period) => {}
                _ = tokio::signal::ctrl_c() => return Ok(()),
            }
        }
    }
}
