//! Audit event text about placement groups (PGs) and their replicas, derived from the rows that the current command
//! changed.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, PgId, PgIndex, PoolId, SdsId};

use super::object_names::counted_replicas;
use crate::{command::proto, state::feature};

/// Maximum number of PGs that an audit event lists individually.
const MAX_LISTED_PGS: usize = 16;

impl feature::Audit {
    /// Describes which replicas left and joined the in-sync sets that primaries proposed.
    pub(in crate::state::apply) fn describe_in_sync_changes(&self) -> String {
        let mut left = BTreeSet::new();
        let mut joined = BTreeSet::new();
        let mut moved: BTreeSet<DeviceId> = BTreeSet::new();
        for (_, before, now) in self.pgs.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            let has = |pg: &crate::state::model::Pg, device| pg.config.member(device).is_some();
            // A replica that finished moving to another device is not reported as dropped.
            let gone = before.leaving.filter(|device| !now.replicas.contains(device));
            moved.extend(gone);
            let dropped = before.config.in_sync.iter().map(|m| m.device).filter(|device| Some(*device) != gone);
            left.extend(dropped.filter(|device| !has(now, *device)));
            joined.extend(now.config.in_sync.iter().map(|m| m.device).filter(|device| !has(before, *device)));
        }
        let copies = |devices: BTreeSet<DeviceId>| {
            let list = devices.iter().map(ToString::to_string).collect::<Vec<String>>().join(", ");
            if devices.len() == 1 {
                format!("replicas on device {list}")
            } else {
                format!("replicas on devices {list}")
            }
        };
        let from = match moved.is_empty() {
            true => String::new(),
            false => format!(", replacing {}", copies(moved)),
        };
        match (left.is_empty(), joined.is_empty()) {
            (true, true) => "as primary, reconfigured its placement groups".to_owned(),
            (false, true) => format!("as primary, marked {} out of sync", copies(left)),
            (true, false) => format!("as primary, finished resyncing {}{from}", copies(joined)),
            (false, false) => format!(
                "as primary, marked {} out of sync and finished resyncing {}{from}",
                copies(left),
                copies(joined)
            ),
        }
    }

    /// Describes the replicas that turned out to lack committed writes (safety rule S26). Returns `None` if there were
    /// none.
    pub(in crate::state::apply) fn describe_rolled_back_replicas(
        &self,
        command: &proto::ReconfigurePgs,
    ) -> Option<String> {
        let named: BTreeSet<DeviceId> =
            command.proposals.iter().map(|proposal| DeviceId(proposal.lost_writes_device_id)).collect();
        let mut devices = BTreeSet::new();
        let mut copies = 0;
        for (_, before, now) in self.pgs.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            let left = before.config.in_sync.iter().map(|member| member.device);
            for device in left.filter(|device| named.contains(device) && now.config.member(*device).is_none()) {
                devices.insert(device);
                copies += 1;
            }
        }
        (copies > 0).then(|| {
            format!(
                "acknowledged writes are missing in {} on {}: its files were rolled back, for example by a VM \
                     snapshot or a restored disk; it is resynced from the other replicas",
                counted_replicas(copies),
                self.device_labels(&devices)
            )
        })
    }

    /// Names the servers whose replicas left the in-sync set because the PG's primary could not reach them: ": sds1
    /// cannot reach sds2".
    pub(in crate::state::apply) fn describe_unreachable_secondaries(
        &self,
        reconfigure: &proto::ReconfigurePgs,
    ) -> String {
        let of = |proposal: &proto::Proposal| {
            let unreachable = DeviceId(proposal.unheard_device_id);
            let id = PgId { pool: PoolId(proposal.pool_id), index: PgIndex(proposal.index) };
            // If the primary's proposal was rejected, the unreachable replica is still in sync and is not reported.
            let is_out = self.pgs.get(id).is_some_and(|pg| pg.config.member(unreachable).is_none());
            self.device(unreachable).filter(|_| is_out && proposal.unheard_device_id != 0).map(|device| device.sds)
        };
        let unreachable: BTreeSet<SdsId> = reconfigure.proposals.iter().filter_map(of).collect();
        if unreachable.is_empty() {
            return String::new();
        }
        let name = |id: SdsId| self.sds(id).map_or_else(|| format!("server #{id}"), |sds| sds.name.clone());
        let unreachable = unreachable.into_iter().map(name).collect::<Vec<_>>().join(", ");
        format!(": {} cannot reach {unreachable}", name(SdsId(reconfigure.sds_id)))
    }

    /// Describes the source and target devices of all replicas that the command reassigned, in one sentence.
    pub(in crate::state::apply) fn describe_reassigned_replicas(&self) -> String {
        let mut left = BTreeSet::new();
        let mut added = BTreeSet::new();
        let mut copies = 0;
        for (_, before, now) in self.pgs.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            left.extend(before.replicas.iter().copied().filter(|device| !now.replicas.contains(device)));
            let new = now.replicas.iter().copied().filter(|device| !before.replicas.contains(device));
            let new: Vec<DeviceId> = new.collect();
            copies += new.len();
            added.extend(new);
        }
        let list = |devices: &BTreeSet<DeviceId>| self.device_labels(devices);
        let copies =
            if copies == 1 { "rebuilding 1 replica".to_owned() } else { format!("rebuilding {copies} replicas") };
        format!("{copies} elsewhere: from {} to {}", list(&left), list(&added))
    }

    /// Describes which devices had no space for replicas, and what happened to those replicas.
    pub(in crate::state::apply) fn describe_out_of_space(&self, moves: &proto::MoveCopies) -> String {
        let full: BTreeSet<DeviceId> = moves.moves.iter().map(|step| DeviceId(step.from_device_id)).collect();
        let mut off = 0;
        let mut elsewhere = BTreeSet::new();
        for (_, before, now) in self.pgs.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            off += u32::from(before.leaving.is_some() && now.leaving.is_none());
            elsewhere.extend(now.replicas.iter().copied().filter(|device| !before.replicas.contains(device)));
        }
        let mut what = format!("no space on {} for replicas that were resyncing there", self.device_labels(&full));
        match off {
            0 => {}
            1 => what.push_str(": 1 move was cancelled"),
            off => what.push_str(&format!(": {off} moves were cancelled")),
        }
        if !elsewhere.is_empty() {
            what.push_str(&format!(": reassigned to {}", self.device_labels(&elsewhere)));
        }
        if off == 0 && elsewhere.is_empty() {
            what.push_str(", and no other device can take them: they stay out of sync until space is freed");
        }
        what
    }

    /// Describes, for the audit event, the replica moves that the command being applied started.
    pub(in crate::state::apply) fn describe_started_moves(&self, why: &str) -> String {
        let begun = self.pgs.changes().filter_map(|(.., now)| Some((now?.leaving?, now?.move_target()?)));
        let begun: Vec<(DeviceId, DeviceId)> = begun.collect();
        if begun.is_empty() {
            return format!("no more replicas to move for {why}");
        }
        let list = |devices: BTreeSet<DeviceId>| self.device_labels(&devices);
        let from = begun.iter().map(|step| step.0).collect();
        let to = begun.iter().map(|step| step.1).collect();
        let copies = u32::try_from(begun.len()).unwrap_or(u32::MAX);

        format!("started moving {} for {why}: from {} to {}", counted_replicas(copies), list(from), list(to))
    }

    /// Describes, for the audit event, which devices became PG primaries, and why.
    pub(in crate::state::apply) fn describe_primary_transfers(&self, into_reach: bool) -> String {
        let primaries: Vec<DeviceId> = self.pgs.changes().filter_map(|(.., now)| now?.config.primary).collect();
        let moved =
            if primaries.len() == 1 { "1 primary".to_owned() } else { format!("{} primaries", primaries.len()) };
        let to = self.device_labels(&primaries.into_iter().collect());
        let from: BTreeSet<DeviceId> = self.pgs.changes().filter_map(|(_, before, _)| before?.config.primary).collect();
        let is_off_slow = !from.is_empty() && from.is_subset(&self.health().avoided_slow_devices());
        match into_reach {
            true => format!("moved {moved} off servers that clients cannot reach, to {to}"),
            false if is_off_slow => format!("moved {moved} off slow {}, to {to}", self.device_labels(&from)),
            false => format!("rebalanced {moved} to {to}"),
        }
    }

    /// Describes the PG splits that the command made. Returns `None` if there were none.
    pub(in crate::state::apply) fn describe_pg_splits(&self) -> Option<String> {
        let split = self.pools.changes().filter_map(|(_, before, now)| Some((before?, now?)));
        let split = split.filter(|(before, now)| before.pg_count < now.pg_count);
        let words = split.map(|(before, now)| {
            format!("the placement groups of pool {} were split from {} to {}", now.name, before.pg_count, now.pg_count)
        });
        let words = words.collect::<Vec<_>>().join(", ");
        (!words.is_empty()).then_some(words)
    }

    /// Lists the PGs that devices reported but the restored state does not contain.
    pub(in crate::state::apply) fn describe_dropped_reports(&self) -> String {
        let gone = self.pg_reports.changes().filter(|(id, before, now)| {
            now.is_none() && !self.pgs.contains(*id) && before.is_some_and(|before| before.base.is_none())
        });
        let gone: Vec<String> = gone.map(|(id, ..)| id.to_string()).collect();
        match gone.len() {
            0 => String::new(),
            n => {
                let shown = gone.iter().take(MAX_LISTED_PGS).cloned().collect::<Vec<_>>().join(", ");
                format!("; {n} placement groups are on devices but not in the backup, and stay unavailable: {shown}")
            }
        }
    }

    /// Lists the devices that were in sync in the changed PGs before this command.
    pub(in crate::state::apply) fn previous_in_sync_devices(&self) -> String {
        let before = self.pgs.changes().filter_map(|(_, before, _)| before);
        let members = before.flat_map(|pg| &pg.config.in_sync).map(|member| self.device_phrase(member.device));
        members.collect::<Vec<_>>().join(", ")
    }
}
