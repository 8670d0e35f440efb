//! The temporary mapping that a transfer needs while it runs.
//!
//! The MDM leader keeps the mapping only while it is renewed, so it ends even after `kill -9`. Several commands can
//! share it. If the cluster's format has no room for it, an ordinary mapping is created and removed instead.

use std::time::Duration;

use pflex_admin::Admin;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{Access, AcquireMappingRequest, MapVolumeRequest, MappingHolder, Sdc, Volume},
};

use crate::{
    base::{
        error::{Exit, Failure},
        signals::Signals,
    },
    connection::session::Session,
};

/// Well below the time after which the MDM leader removes an unrenewed temporary mapping, which is at least 10 s.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one renewal of a temporary volume mapping; a failed renewal is retried.
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work` while `volume` is mapped to `sdc`. An existing mapping is left in place.
pub(super) async fn while_mapped<T>(
    session: &Session,
    (volume, sdc): (&Volume, &Sdc),
    access: Access,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut signals = Signals::listen()?;
    let what = format!("map {} to {}", volume.name, sdc.name);
    let holder = MappingHolder { volume_id: volume.id, sdc_id: sdc.id, holder: rand::random() };
    let request = AcquireMappingRequest { request: None, holder: Some(holder), access: access.into() };
    if session.change(&what, Admin::acquire_mapping, request).await?.acquired {
        let renewing = async {
            while !is_lost(session, holder).await {
                tokio::time::sleep(RENEW_INTERVAL).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = signals.interrupt(work) => outcome,
            () = renewing => Err(mapping_lost(volume, sdc)),
        };
        // If the transfer failed, check whether the volume was unmapped: that breaks the NBD connection before a
        // renewal fails, and the NBD error does not say why.
        let outcome =
            if outcome.is_err() && is_lost(session, holder).await { Err(mapping_lost(volume, sdc)) } else { outcome };
        let what = format!("unmap {}", volume.name);
        if let Err(failure) = session.run(&what, async |admin| admin.release_mapping(holder).await).await {
            eprintln!("warning: {}", failure.remedy("the mapping will expire"));
        }
        return outcome;
    }
    if volume.mappings.iter().any(|mapping| mapping.sdc_id == sdc.id) {
        return signals.interrupt(work).await;
    }
    let request =
        MapVolumeRequest { volume: by_id(volume.id), sdc: by_id(sdc.id), access: access.into(), ..Default::default() };
    session.change(&what, Admin::map_volume, request).await?;
    let outcome = signals.interrupt(work).await;
    if let Err(failure) = unmap(session, volume, sdc.id).await {
        eprintln!("warning: {failure}");
    }
    outcome
}

/// Unmaps the volume; succeeds if the mapping no longer exists.
pub(super) async fn unmap(session: &Session, volume: &Volume, sdc: u32) -> Result<(), Failure> {
    session
        .leader()
        .await?
        .ensure_unmapped(volume.id, sdc)
        .await
        .map_err(session.unchanged(&format!("unmap {}", volume.name)))
}

/// Renews the temporary volume mapping, and returns whether the MDM leader says that it is gone.
async fn is_lost(session: &Session, holder: MappingHolder) -> bool {
    let session = session.with_timeout(RENEW_TIMEOUT);
    let renewed =
        session.run("renew a temporary volume mapping", async |admin| admin.renew_mapping(holder).await).await;
    renewed.is_err_and(|failure| failure.exit() == Exit::NotFound)
}

fn mapping_lost(volume: &Volume, sdc: &Sdc) -> Failure {
    let cause = "the volume was unmapped, or this command was suspended or cut off from the MDMs for longer than \
             health.stale_ms";
    Failure::new(Exit::Failed, format!("{} is no longer mapped to {}: {cause}", volume.name, sdc.name))
        .remedy("run the command again")
}
