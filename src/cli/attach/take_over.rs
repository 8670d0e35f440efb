//! `pflex volume attach --take-over`: fences all other clients. [`pflex_admin::Admin::take_over`] has the rule.

use std::time::Duration;

use pflex_admin::mapping::{REVOKED_WITHIN_MS, is_sole_client};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{AttachDriver, Attachment, Volume},
};

use super::attachment::{Attach, MAX_MAP_ATTEMPTS, Target};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::shared::lookup::Names,
    connection::session::Freshness,
};

/// A take-over that lasts longer says why. Servers that answer confirm a revocation sooner.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);

impl Attach<'_> {
    /// Makes this host's client the only one of the volume. Returns whether it made the mapping.
    pub(super) async fn take_over(&self, target: &mut Target, read_only: bool) -> Result<bool, Failure> {
        let mut attempts = 0;
        loop {
            let access = self.prepare_mapping(target, read_only).await?;
            if attempts > 0 && others(target).next().is_some() {
                return Err(overtaken(self.what));
            }
            let makes_mapping = target.own_mapping().is_none() || self.is_temporary(target).await;
            let Target { session, volume, sdc, .. } = &*target;
            if others(target).next().is_some() {
                let names = Names::sdcs(session, Freshness::Linearizable).await?;
                let names: Vec<_> = others(target).map(|id| names.name_of(id)).collect();
                eprintln!("revoking the access of {} to volume {}", names.join(", "), volume.name);
            }
            let admin = session.leader().await?;
            let outcome = explain_if_slow(admin.take_over(volume, sdc.id, access)).await;
            let failure = match outcome.map_err(session.failed(self.what)) {
                Ok(volume) => {
                    target.volume = volume;
                    return Ok(makes_mapping);
                }
                Err(failure) => failure,
            };
            attempts += 1;
            if !matches!(failure.exit(), Exit::Conflict | Exit::NotFound) || attempts == MAX_MAP_ATTEMPTS {
                return Err(failure);
            }
            // Two hosts may have revoked each other. The first to map the volume again keeps it.
            target.volume = self.find_volume(session, &by_id(volume.id)).await?;
        }
    }
}

/// The attach service would refuse the volume too, but only after its other clients were fenced.
pub(super) fn check_path_is_free(
    what: &str,
    live: &[Attachment],
    volume: &Volume,
    client: &str,
) -> Result<(), Failure> {
    let is_in_the_way =
        |it: &&Attachment| it.volume == volume.name && (it.volume_id != volume.id || it.client != client);
    let Some(Attachment { path, volume_id, client, .. }) = live.iter().find(is_in_the_way) else { return Ok(()) };
    let why = format!("{what}: {path} is volume id:{volume_id}, attached through client {client}");
    Err(Failure::new(Exit::Conflict, why).remedy("detach it first"))
}

/// Likewise for a driver that this host lacks.
pub(super) fn check_driver(what: &str, driver: AttachDriver) -> Result<(), Failure> {
    pflex_attach::check_driver(driver).map_err(|why| Failure::new(Exit::Conflict, format!("{what}: {why}")))
}

/// Fails if the volume has passed to another client since the take-over, or is shared with one.
pub(super) fn check(what: &str, volume: &Volume, own_id: u32) -> Result<(), Failure> {
    if is_sole_client(volume, own_id) { Ok(()) } else { Err(overtaken(what)) }
}

fn others(target: &Target) -> impl Iterator<Item = u32> {
    target.volume.mappings.iter().map(|mapping| mapping.sdc_id).filter(|id| *id != target.sdc.id)
}

fn overtaken(what: &str) -> Failure {
    Failure::new(Exit::Conflict, format!("{what}: another command has changed its mappings meanwhile"))
        .remedy("`pflex volume show` says which host has it")
}

async fn explain_if_slow<T>(fencing: impl Future<Output = T>) -> T {
    let mut fencing = std::pin::pin!(fencing);
    if let Ok(outcome) = tokio::time::timeout(EXPLAIN_AFTER, &mut fencing).await {
        return outcome;
    }
    let limit = format_duration(Duration::from_millis(REVOKED_WITHIN_MS));
    eprintln!("waiting until no server accepts the IO of a former client; if one is unreachable, up to {limit}");
    eprintln!("if most are unreachable, it takes longer, and `pflex status` says what to do");
    fencing.await
}
