//! `pflex mdm recover`: has a surviving MDM restore the cluster from its own state, and then ends the recovery.

use std::time::{Duration, Instant};

use pflex_proto::pb::{RecoverRequest, cluster_client::ClusterClient};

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
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn recover(env: &CommandEnv, id: u64, confirm: ConfirmArgs) -> Result<(), Failure> {
    let name = format!("mdm{id}");
    let what = format!("recover the cluster from mdm{id}");
    let session = env.session()?.with_timeout(env.options.timeout.unwrap_or(TIMEOUT));
    // The survivor may only be cut off from a quorum that this host still reaches.
    if fetch_status(&session.with_timeout(LEADER_TIMEOUT), Freshness::Linearizable).await.is_ok() {
        let remedy =
            "replace single MDMs with `pflex mdm replace`; finish a recovery with `pflex cluster end-recovery`";
        return Err(Failure::new(Exit::Conflict, format!("{what}: the cluster has a leader")).remedy(remedy));
    }
    let members = fetch_status(&session, Freshness::Stale).await?.members;
    let address = members.into_iter().find(|it| it.id == id).and_then(|it| it.addresses?.api.parse().ok());
    let address =
        address.ok_or_else(|| Failure::new(Exit::NotFound, format!("{what}: no such MDM is in the cluster")))?;
    session.mdm().learn_members(0, vec![address]).await;
    // Each request is sent once: the MDM restarts after the real one, and would refuse a retry.
    let send = async |dry_run| {
        let mut client = ClusterClient::new(session.mdm().any_member().1);
        let reply = tokio::time::timeout(session.timeout(), client.recover(RecoverRequest { id, dry_run })).await;
        let reply = reply
            .map_err(|_| Failure::new(Exit::TimedOut, format!("{what}: no answer")).remedy("see `pflex status`"))?;
        reply.map(tonic::Response::into_inner).map_err(|status| Failure::status(&what, status))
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
