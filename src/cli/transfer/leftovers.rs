//! Tells the temporary volumes of running imports from abandoned ones, and deletes the latter.
//!
//! An import labels its volume after mapping it, and removes the label before unmapping it. So a labelled volume
//! without a mapping is abandoned. One with a mapping is in use as long as the mapping is renewed or the volume is open
//! in its client.

use std::time::{Duration, Instant};

use pflex_admin::{mdm_read, usage::WARNING_TIMEOUT};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self, Volume},
};

use super::{FRESH, import::volumes_where};
use crate::{
    base::error::{Exit, Failure},
    connection::{
        lists::{list_all, list_named},
        session::Session,
    },
};

/// The name prefix of the temporary volumes that imports write to.
pub(super) const PREFIX: &str = "importing-";
/// Long enough to observe a running import, which renews its mapping every second and keeps its volume open.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);
/// How long to wait for a killed import's mapping to expire; longer than the default lifetime of an unrenewed one.
const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Deletes the leftovers of killed imports of `name`. Fails if the name is taken or another import of it is running.
pub(super) async fn remove_abandoned(session: &Session, name: &str) -> Result<(), Failure> {
    for volume in imports_of(session, name).await? {
        if is_in_use(session, &volume).await? {
            return Err(already_running(name, &volume));
        }
        // List the unfinished imports again before deleting: one that has just finished has no mapping either.
        if imports_of(session, name).await?.iter().any(|still| still.id == volume.id) {
            eprintln!("deleting {}, an unfinished import of {name}", volume.name);
            discard(session, volume.id).await?;
        }
    }
    Ok(())
}

/// Resolves a race between two imports of one name: the one with the older volume continues.
pub(super) async fn yield_to_earlier(session: &Session, name: &str, own: &Volume) -> Result<(), Failure> {
    let earlier = imports_of(session, name).await?.into_iter().find(|it| it.id < own.id && !it.mappings.is_empty());
    earlier.map_or(Ok(()), |volume| Err(already_running(name, &volume)))
}

/// Deletes the temporary volume of an import or benchmark with its mappings and snapshots, unless it is already gone.
pub(in crate::cli) async fn discard(session: &Session, id: u64) -> Result<(), Failure> {
    session
        .run(&format!("delete the temporary volume {}", by_id(id)), async |admin| admin.discard_volume(id).await)
        .await
}

/// The temporary volumes of unfinished imports whose final name is `name`. Fails if that name is taken.
async fn imports_of(session: &Session, name: &str) -> Result<Vec<Volume>, Failure> {
    let mut volumes = mdm_read!(session, "list volumes", FRESH, Admin.list_volumes(list_all(FRESH)))?.volumes;
    if let Some(taken) = volumes.iter().find(|volume| volume.name.split('@').next() == Some(name)) {
        return Err(Failure::new(Exit::Conflict, format!("import volume {name}: {} exists", taken.name))
            .remedy("an import creates a new volume, so choose another name"));
    }
    let ids = volumes_where(session, |it| it.import_target() == name).await?;
    volumes.retain(|volume| ids.contains(&volume.id) && volume.name.starts_with(PREFIX));
    Ok(volumes)
}

/// Watches an import's temporary volume for a few seconds to tell whether the import still runs. When in doubt, it
/// does.
async fn is_in_use(session: &Session, volume: &Volume) -> Result<bool, Failure> {
    let started = Instant::now();
    let mut last_idle = None;
    loop {
        let mappings = find(session, volume.id).await?.map(|volume| volume.mappings).unwrap_or_default();
        if mappings.is_empty() {
            return Ok(false);
        }
        let usage = session.leader().await?.usage(volume.id, &mappings, WARNING_TIMEOUT).await;
        let open: Option<u32> =
            usage.map_err(session.failed("list clients"))?.into_iter().map(|it| Some(it.answer?.connections)).sum();
        let idle = idle_ms(session, volume).await?;
        let was_renewed = idle.zip(last_idle).is_some_and(|(now, before)| now < before);
        // The client closes the connection of a killed import only after its last writes have finished.
        let stays_open = open.is_some_and(|open| open > 0) && started.elapsed() >= OBSERVATION_PERIOD;
        if was_renewed || stays_open || started.elapsed() >= MAX_WAIT {
            return Ok(true);
        }
        if started.elapsed() >= OBSERVATION_PERIOD && (open == Some(0) || idle.is_none()) {
            // If the storage client does not answer, assume that the import still runs: only an expiring mapping could
            // prove otherwise, and a permanent one never expires.
            return Ok(open.is_none());
        }
        last_idle = idle;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The time since a mapping of the volume was renewed; none if it has no temporary mapping.
async fn idle_ms(session: &Session, volume: &Volume) -> Result<Option<u64>, Failure> {
    let request = pb::ListTemporaryMappingsRequest { volume_id: volume.id };
    let reply = mdm_read!(session, "list temporary mappings", FRESH, TemporaryMappings.list(request))?;
    Ok(reply.mappings.iter().map(|mapping| mapping.idle_ms).min())
}

/// Fetches the volume's current state from the MDM; `None` if it was deleted.
pub(super) async fn find(session: &Session, id: u64) -> Result<Option<Volume>, Failure> {
    match mdm_read!(session, "find the temporary volume", FRESH, Admin.list_volumes(list_named(FRESH, &by_id(id)))) {
        Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
        reply => Ok(reply?.volumes.pop()),
    }
}

fn already_running(name: &str, volume: &Volume) -> Failure {
    let what = format!("import volume {name}: another import of {name} is running, into volume {}", volume.name);
    Failure::new(Exit::Conflict, what).remedy(format!(
        "wait for that import or choose another name; if it was killed, unmap {} and try again",
        volume.name
    ))
}
