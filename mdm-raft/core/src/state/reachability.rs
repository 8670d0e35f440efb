//! Servers that are healthy but unreachable from some clients: status messages, and input for primary placement.
//!
//! Only the client can detect this, because the server still answers the leader and its peers. The report never takes a
//! server out of service (safety rule S23): one client's bad network card is not a server fault.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::format_ms;
use pflex_proto::ids::{LogTime, PoolId, SdcId, SdsId, VolumeId};

use super::{
    feature,
    model::{Access, Component, Kind, Sdc, Status, UnreachableServer},
};

/// Maximum number of volumes listed by name. The rest are counted.
const MAX_LISTED_VOLUMES: usize = 8;

impl feature::Health {
    /// Returns each client with each server that it cannot reach. Skips servers that are down, which is no network
    /// problem, and clients that are not active, whose reports are stale.
    pub fn unreachable_servers(&self) -> impl Iterator<Item = (&Sdc, &UnreachableServer)> {
        let active = self.sdcs.values().filter_map(move |sdc| {
            let health = self.health_of(Component { kind: Kind::Sdc, id: sdc.id.get() })?;
            (health.status == Status::Active).then_some((sdc, health))
        });
        let all = active.flat_map(|(sdc, health)| health.unreachable.iter().map(move |unreachable| (sdc, unreachable)));
        all.filter(move |(_, unreachable)| self.sds(unreachable.sds).is_some_and(|sds| sds.alive))
    }

    /// Returns a warning suffix if several clients may write to a volume, and an empty string otherwise.
    pub(super) fn multi_writer_warning(&self, volume: VolumeId) -> String {
        let writers = self.mappings_of(volume).filter(|mapping| mapping.access == Access::ReadWrite).count();
        match writers {
            0 | 1 => String::new(),
            writers => {
                format!("; {writers} of them may write, which corrupts an ordinary file system if two of them mount it")
            }
        }
    }

    /// Returns each client that has mapped volumes and is stale or down, with descriptions of its volumes and its
    /// status.
    pub fn inactive_clients_with_volumes(&self) -> impl Iterator<Item = (&Sdc, String, String)> {
        self.sdcs.values().filter_map(|sdc| {
            let health = self.health_of(Component { kind: Kind::Sdc, id: sdc.id.get() });
            let health = health.filter(|health| health.status != Status::Active)?;
            let volumes: Vec<_> = self.mappings_to(sdc.id).map(|mapping| mapping.volume).collect();
            Some((sdc, self.describe_volumes(&volumes)?, format!("it is {}: {}", health.status.label(), health.why)))
        })
    }

    /// Describes an unreachable server, as a sentence about the client.
    pub fn describe_unreachable(&self, unreachable: &UnreachableServer, now: LogTime) -> String {
        let duration = format_ms(now.get().saturating_sub(unreachable.since.get()) / 1_000 * 1_000);
        let why = if unreachable.why.is_empty() { String::new() } else { format!(" ({})", unreachable.why) };
        let waits = match self.describe_volumes(&unreachable.volumes) {
            Some(volumes) => format!("IO to {volumes} has been stalled for {duration}"),
            None => format!("unreachable for {duration}, but no IO is stalled"),
        };
        format!(
            "cannot reach {}{why}: {waits}; the server is not marked down, so check its host and the network \
             between the two",
            self.audit().server_phrase(unreachable.sds)
        )
    }

    /// Formats `volume a` or `volumes a, b and 3 more`. Returns `None` if none of the volumes exists.
    pub fn describe_volumes(&self, volumes: &[VolumeId]) -> Option<String> {
        let mut names: Vec<_> =
            volumes.iter().filter_map(|id| self.volume(*id)).map(|volume| volume.name.clone()).collect();
        names.sort();
        let more = names.len().saturating_sub(MAX_LISTED_VOLUMES);
        names.truncate(MAX_LISTED_VOLUMES);
        match names.as_slice() {
            [] => None,
            [one] => Some(format!("volume {one}")),
            several if more > 0 => Some(format!("volumes {} and {more} more", several.join(", "))),
            several => Some(format!("volumes {}", several.join(", "))),
        }
    }

    /// Counts, per server, the clients of a pool that cannot reach it according to `pairs`.
    pub fn unreachable_counts(&self, pool: PoolId, pairs: &BTreeSet<(SdcId, SdsId)>) -> BTreeMap<SdsId, usize> {
        let clients: BTreeSet<SdcId> = pairs.iter().map(|(sdc, _)| *sdc).collect();
        let is_of_pool = |volume| self.volume(volume).is_some_and(|volume| volume.pool == pool);
        let uses_pool = |sdc: &SdcId| self.mappings_to(*sdc).any(|mapping| is_of_pool(mapping.volume));
        let users: BTreeSet<SdcId> = clients.into_iter().filter(uses_pool).collect();
        let mut count = BTreeMap::new();
        for (_, sds) in pairs.iter().filter(|(sdc, _)| users.contains(sdc)) {
            *count.entry(*sds).or_default() += 1;
        }
        count
    }
}
