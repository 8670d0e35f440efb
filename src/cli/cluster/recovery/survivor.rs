//! `pflex mdm recover`: has a surviving MDM restore the cluster from its own state, and then ends the recovery.

use std::time::{Duration, Instant};

use super::restore::end_recovery;
use crate::{
    base::error::{Exit, Failure},
    cli::cluster::CommandEnv,
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// The default wait for the storage servers, which reopen their devices.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn recover(env: &CommandEnv, id: u64, confirm: ConfirmArgs) -> Result<(), Failure> {
    let name = format!("mdm{id}");
    let what = format!("recover the cluster from mdm{id}");
    let session = env.session()?.with_timeout(env.options.timeout.unwrap_or(TIMEOUT));
    let admin = session.leader().await?;
    let survivor = admin.find_survivor(id).await.map_err(session.failed(&what))?;
    let send = async |dry_run| {
        let reply = tokio::time::timeout(session.timeout(), admin.recover(survivor, dry_run)).await;
        let reply = reply
            .map_err(|_| Failure::new(Exit::TimedOut, format!("{what}: no answer")).remedy("see `pflex status`"))?;
        reply.map_err(|status| Failure::status(&what, status))
    };
    let plan = send(true).await?;
    let others: Vec<_> = plan.abandoned.iter().map(|id| format!("mdm{id}")).collect();
    let action =
        format!("continue from revision {} of {name}, and abandon {} for good", plan.revision, others.join(", "));
    if !confirm_local(confirm, &action, &name)? {
        return Ok(());
    }
    send(false).await?;
    eprintln!("{name} restarts as the only MDM; waiting for the storage servers");
    wait_for_servers(&session).await?;
    end_recovery(env, Vec::new(), confirm).await?;
    eprintln!("the cluster has one MDM now; add two more, with empty stores");
    Ok(())
}

async fn wait_for_servers(session: &Session) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let awaited = fetch_status(session, Freshness::Linearizable).await?.awaited_sds;
        if awaited.is_empty() {
            return Ok(());
        }
        if started.elapsed() >= session.timeout() {
            let remedy = "start them and run `pflex cluster end-recovery`, or name the lost ones with its --without";
            return Err(
                Failure::new(Exit::TimedOut, format!("the recovery waits for {}", awaited.join(", "))).remedy(remedy)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
