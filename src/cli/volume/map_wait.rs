//! `pflex volume map --wait`: waits until the client serves the volume. The client learns of a mapping shortly after it
//! is committed, so the client itself is probed: at its NBD port, or at its management port if NBD is loopback-only or
//! the client is embedded in an application.

use std::{
    net::ToSocketAddrs as _,
    time::{Duration, Instant},
};

use pflex_admin::{
    mdm_read,
    probe::{self, ProbeResult},
};
use pflex_common::net::Endpoint;
use pflex_proto::pb::{Addresses, Volume};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::nvme::is_host,
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    host::nbd_client,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for one probe of a storage client's management port while waiting for a new mapping.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn wait(session: &Session, what: &str, volume: &Volume, sdc: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + session.timeout();
    loop {
        let missing = match not_served_reason(session, what, volume, sdc).await? {
            None => return Ok(()),
            Some(missing) => missing,
        };
        if Instant::now() >= deadline {
            let waited = format_duration(session.timeout());
            return Err(Failure::new(
                Exit::TimedOut,
                format!("{what}: the volume is mapped, but after {waited} {missing}"),
            )
            .remedy("check that the client is running, or give a longer --timeout"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why the client does not serve the volume yet; `None` once it does. Looks up its address each time, because it may
/// register meanwhile.
async fn not_served_reason(
    session: &Session,
    what: &str,
    volume: &Volume,
    sdc: &str,
) -> Result<Option<String>, Failure> {
    let fresh = Freshness::Linearizable;
    let row = expect_one(mdm_read!(session, what, fresh, Admin.list_sdcs(list_named(fresh, sdc)))?.sdcs, "sdc", sdc)?;
    // An NVMe host finds the volume by itself, whenever it is connected.
    if row.sdc.as_ref().is_some_and(is_host) {
        return Ok(None);
    }
    let client = row.sdc.unwrap_or_default();
    let Addresses { nbd, management, .. } = client.addresses.clone().unwrap_or_default();
    if nbd.is_empty() && management.is_empty() {
        return Ok(Some(format!("{sdc} has not registered with the MDMs")));
    }
    // Fail at once if the client lacks the volume's encryption key, because waiting does not help.
    let locked =
        |why: &str| Failure::new(Exit::Conflict, format!("{what}: the volume is mapped, but {sdc} refuses it: {why}"));
    // A remote client's loopback address would reach nothing on this host, or a different client.
    let is_private = nbd.parse::<Endpoint>().is_ok_and(|nbd| nbd.is_local());
    let is_only_way = |management: &Endpoint| nbd.is_empty() || (is_private && !management.is_local());
    if let Some(endpoint) = management.parse::<Endpoint>().ok().filter(is_only_way) {
        return Ok(match probe::client(endpoint, PROBE_TIMEOUT, session.tls()).await {
            ProbeResult::Serving(stats) => match stats.volumes.iter().find(|served| served.volume_id == volume.id) {
                Some(served) if served.key_error.is_empty() => None,
                Some(served) => return Err(locked(&served.key_error)),
                None => Some(format!("{sdc} does not serve the volume")),
            },
            ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => {
                Some(format!("{sdc} does not answer at {management}"))
            }
        });
    }
    let Some(address) = nbd.to_socket_addrs().ok().and_then(|mut all| all.next()) else {
        return Ok(Some(format!("the address {nbd} of {sdc} does not resolve on this host")));
    };
    Ok(match nbd_client::refusal(address, &volume.name).await {
        Ok(None) => None,
        Ok(Some(why)) => match probe::key_error(&client, volume, session.tls()).await {
            Some(why) => return Err(locked(&why)),
            None => Some(format!("{sdc} does not serve the volume ({why})")),
        },
        Err(_) => Some(format!("{sdc} does not answer at {nbd}")),
    })
}
