//! Rows of domains, pools, fault sets, SDSs, devices and SDCs.

use pflex_proto::{
    ids::{
        ByteCount, DeviceId, DeviceUuid, DomainId, FaultSetId, Incarnation, LogTime, NodeId, PgIndex, PoolId,
        ProcessId, Revision, SdcId, SdsId,
    },
    rebuild_policy::{RebuildMode, RebuildPolicy},
};

use super::{
    Row, RowError, decode_value, encode_value,
    health::{failures, failures_message},
    invalid_field,
    key_encoding::{keyed, parse_key},
    optional,
    pg::scheme,
    proto,
    rebuild_job::{moment, moment_row},
};
use crate::state::{
    erasure::scheme_message,
    model::{
        Addresses, Device, DeviceFaults, DeviceRefusal, Domain, FaultSet, Freeze, Fullness, FullnessWarning,
        OutOfSpaceBackoff, PlacementProblem, Pool, PoolScrub, Registration, ScrubFindings, Sdc, Sds, Thresholds,
        WritePolicy,
    },
    tag,
    tag::Tag,
};

impl Row for Domain {
    keyed!(ProtectionDomains, DomainId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Domain { name: self.name.clone() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Domain = decode_value(value)?;
        Ok(Self { id: parse_key(key)?, name: row.name })
    }
}

impl Row for FaultSet {
    keyed!(FaultSets, FaultSetId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::FaultSet { domain: self.domain.get(), name: self.name.clone() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::FaultSet = decode_value(value)?;
        Ok(Self { id: parse_key(key)?, domain: DomainId(row.domain), name: row.name })
    }
}

impl Row for Pool {
    keyed!(StoragePools, PoolId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Pool {
            domain: self.domain.get(),
            name: self.name.clone(),
            copies: self.copies,
            erasure: self.erasure.map(scheme_message),
            compression: self.compression.into(),
            // The default is not stored, so that the row equals that of an older MDM.
            min_in_sync: if self.min_in_sync > 1 { self.min_in_sync } else { 0 },
            pg_count: self.pg_count,
            write_policy: match self.write_policy {
                WritePolicy::Sync => 1,
                WritePolicy::Writeback => 2,
            },
            used: self.used,
            frozen: self.frozen.iter().map(|(index, freeze)| (index.get(), freeze_row(*freeze))).collect(),
            // The default rebuild policy is not stored, so a new default applies to all pools that never set one.
            rebuild: Some(self.rebuild).filter(|policy| *policy != RebuildPolicy::default()).map(policy_row),
            scrub: self.scrub.map(scrub_row),
            left_alone: self.rebalance_cancelled,
            automatic_pgs: self.automatic_pgs,
            filling: self.fullness.map(|filling| proto::Filling {
                stage: filling.stage as u32,
                percent: filling.percent,
                device: filling.device.get(),
                writable: filling.writable.get(),
            }),
            filling_percent: self.thresholds.filling,
            nearly_full_percent: self.thresholds.nearly_full,
            no_place: self.placement_problem.map_or(0, |problem| problem as u32),
            first_pg_count: if self.is_split() { self.first_pg_count } else { 0 },
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Pool = decode_value(value)?;
        let write_policy = match row.write_policy {
            1 => WritePolicy::Sync,
            2 => WritePolicy::Writeback,
            other => return Err(invalid_field("write policy", other)),
        };
        if !row.pg_count.is_power_of_two() {
            return Err(invalid_field("pg count", row.pg_count));
        }
        let first_pg_count = if row.first_pg_count == 0 { row.pg_count } else { row.first_pg_count };
        if !first_pg_count.is_power_of_two() || first_pg_count > row.pg_count {
            return Err(invalid_field("first pg count", first_pg_count));
        }
        Ok(Self {
            id: parse_key(key)?,
            domain: DomainId(row.domain),
            name: row.name,
            copies: row.copies,
            erasure: scheme(row.erasure)?,
            compression: row.compression.try_into().map_err(|_| invalid_field("compression", row.compression))?,
            min_in_sync: row.min_in_sync.max(1),
            pg_count: row.pg_count,
            first_pg_count,
            write_policy,
            used: row.used,
            frozen: row
                .frozen
                .into_iter()
                .map(|(index, row)| (PgIndex(index), Freeze { device: DeviceId(row.device), at: Revision(row.at) }))
                .collect(),
            rebuild: row.rebuild.map(policy).transpose()?.unwrap_or_default(),
            scrub: row.scrub.map(scrub),
            rebalance_cancelled: row.left_alone,
            automatic_pgs: row.automatic_pgs,
            thresholds: Thresholds { filling: row.filling_percent, nearly_full: row.nearly_full_percent },
            fullness: row.filling.and_then(|row| {
                Some(FullnessWarning {
                    stage: Fullness::from_code(row.stage)?,
                    percent: row.percent,
                    device: DeviceId(row.device),
                    writable: ByteCount(row.writable),
                })
            }),
            placement_problem: PlacementProblem::from_code(row.no_place),
        })
    }
}

fn scrub_row(scrub: PoolScrub) -> proto::PoolScrub {
    let ScrubFindings { chunks, bad_blocks, mismatches, unreadable_chunks } = scrub.found;
    proto::PoolScrub {
        pass: scrub.pass,
        started: Some(moment_row(scrub.started)),
        ended: scrub.ended.map(moment_row),
        chunks,
        bad_blocks,
        mismatches,
        unreadable_chunks,
    }
}

fn scrub(row: proto::PoolScrub) -> PoolScrub {
    let proto::PoolScrub { pass, started, ended, chunks, bad_blocks, mismatches, unreadable_chunks } = row;
    PoolScrub {
        pass,
        started: moment(started.unwrap_or_default()),
        ended: ended.map(moment),
        found: ScrubFindings { chunks, bad_blocks, mismatches, unreadable_chunks },
    }
}

const fn faults_row(faults: DeviceFaults) -> proto::DeviceFaults {
    proto::DeviceFaults {
        incarnation: faults.incarnation.get(),
        repaired_blocks: faults.repaired_blocks,
        unreadable_blocks: faults.unreadable_blocks,
        scrub_bad_blocks: faults.scrub_bad_blocks,
        scrub_mismatches: faults.scrub_mismatches,
        repaired_earlier: faults.repaired_earlier,
        noted_log_ms: faults.recorded_at.get(),
    }
}

const fn faults(row: proto::DeviceFaults) -> DeviceFaults {
    DeviceFaults {
        incarnation: Incarnation(row.incarnation),
        repaired_blocks: row.repaired_blocks,
        unreadable_blocks: row.unreadable_blocks,
        scrub_bad_blocks: row.scrub_bad_blocks,
        scrub_mismatches: row.scrub_mismatches,
        repaired_earlier: row.repaired_earlier,
        recorded_at: LogTime(row.noted_log_ms),
    }
}

const fn freeze_row(freeze: Freeze) -> proto::Freeze {
    proto::Freeze { device: freeze.device.get(), at: freeze.at.get() }
}

impl From<&Registration> for proto::Registration {
    fn from(registration: &Registration) -> Self {
        let addresses = registration.addresses.clone();
        Self {
            process: registration.process.as_bytes().to_vec(),
            data: addresses.data,
            control: addresses.control,
            management: addresses.management,
            raft: addresses.raft,
            api: addresses.api,
            nbd: addresses.nbd,
            version: registration.version.clone(),
            at_wall_ms: registration.at_wall_ms,
            count: registration.count,
            host_name: registration.host_name.clone(),
            follows_doubling: registration.supports_pg_split,
            follows_layers: registration.supports_layers,
            networks: registration.networks.clone(),
        }
    }
}

pub(super) fn registration(row: Option<proto::Registration>) -> Result<Option<Registration>, RowError> {
    let Some(row) = row else { return Ok(None) };
    Ok(Some(Registration {
        process: ProcessId::from_slice(&row.process).map_err(|why| invalid_field("process id", why))?,
        addresses: Addresses {
            data: row.data,
            control: row.control,
            management: row.management,
            raft: row.raft,
            api: row.api,
            nbd: row.nbd,
        },
        version: row.version,
        at_wall_ms: row.at_wall_ms,
        count: row.count,
        host_name: row.host_name,
        supports_pg_split: row.follows_doubling,
        supports_layers: row.follows_layers,
        networks: row.networks,
    }))
}

fn policy_row(policy: RebuildPolicy) -> proto::RebuildPolicy {
    let RebuildPolicy { mode, bytes_per_second, concurrency, paused, spare_percent } = policy;
    proto::RebuildPolicy { mode: mode.number(), bytes_per_second, concurrency, paused, spare_percent }
}

fn policy(row: proto::RebuildPolicy) -> Result<RebuildPolicy, RowError> {
    let proto::RebuildPolicy { mode, bytes_per_second, concurrency, paused, spare_percent } = row;
    let mode = RebuildMode::from_number(mode).ok_or_else(|| invalid_field("rebuild mode", mode))?;
    Ok(RebuildPolicy { mode, bytes_per_second, concurrency, paused, spare_percent })
}

impl Row for Sds {
    keyed!(SdsNodes, SdsId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Sds {
            name: self.name.clone(),
            domain: self.domain.get(),
            fault_set: self.fault_set.map_or(0, FaultSetId::get),
            registration: self.registration.as_ref().map(Into::into),
            alive: self.alive,
            former_name: self.former_name.clone().unwrap_or_default(),
            awaited: self.awaited,
            proven_dead: self.proven_dead,
            maintenance: self.maintenance.map(moment_row),
            protected: self.protected.map(moment_row),
            node: self.node.map_or(0, NodeId::get),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Sds = decode_value(value)?;
        Ok(Self {
            id: parse_key(key)?,
            name: row.name,
            domain: DomainId(row.domain),
            fault_set: optional(row.fault_set),
            registration: registration(row.registration)?,
            alive: row.alive,
            former_name: Some(row.former_name).filter(|name| !name.is_empty()),
            awaited: row.awaited,
            proven_dead: row.proven_dead,
            maintenance: row.maintenance.map(moment),
            protected: row.protected.map(moment),
            node: (row.node != 0).then_some(NodeId(row.node)),
        })
    }
}

impl Row for Device {
    keyed!(Devices, DeviceId, |row| row.id);

    fn tags(&self) -> Vec<Tag> {
        vec![Tag::DeviceOf(self.sds)]
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Device {
            uuid: self.uuid.as_bytes().to_vec(),
            sds: self.sds.get(),
            pool: self.pool.map_or(0, PoolId::get),
            incarnation: self.incarnation.get(),
            capacity_bytes: self.capacity.get(),
            path: self.path.clone(),
            alive: self.alive,
            losses_log_ms: failures_message(&self.failures),
            awaited: self.awaited,
            reported_by: self.reported_by.map(|process| process.as_bytes().to_vec()).unwrap_or_default(),
            lost_at_log_ms: self.down_since.map(LogTime::get),
            slow: self.slow.clone().unwrap_or_default(),
            faults: self.faults.map(faults_row),
            draining: self.draining.map(moment_row),
            lent: self.drain_is_temporary,
            owed: self.needs_refill,
            strays: self.may_have_strays,
            journal_groups: self.journal_groups,
            no_room: self
                .out_of_space
                .map(|no_room| proto::NoRoom { until_log_ms: no_room.until.get(), pause_ms: no_room.pause_ms }),
            refused: self.refused.clone().map(|refused| proto::DeviceRefusal {
                why: refused.why,
                given_up: refused.discard_approved,
                emptied: refused.reinit_allowed,
                incomplete: refused.incomplete,
                as_it_is: refused.use_older_files,
            }),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Device = decode_value(value)?;
        Ok(Self {
            id: parse_key(key)?,
            uuid: DeviceUuid::from_slice(&row.uuid).map_err(|why| invalid_field("device uuid", why))?,
            sds: SdsId(row.sds),
            pool: optional(row.pool),
            incarnation: Incarnation(row.incarnation),
            capacity: ByteCount(row.capacity_bytes),
            path: row.path,
            alive: row.alive,
            failures: failures(row.losses_log_ms),
            awaited: row.awaited,
            reported_by: match row.reported_by.as_slice() {
                [] => None,
                bytes => Some(ProcessId::from_slice(bytes).map_err(|why| invalid_field("process id", why))?),
            },
            down_since: row.lost_at_log_ms.map(LogTime),
            slow: Some(row.slow).filter(|why| !why.is_empty()),
            faults: row.faults.map(faults),
            draining: row.draining.map(moment),
            drain_is_temporary: row.lent,
            needs_refill: row.owed,
            may_have_strays: row.strays,
            journal_groups: row.journal_groups,
            out_of_space: row
                .no_room
                .map(|row| OutOfSpaceBackoff { until: LogTime(row.until_log_ms), pause_ms: row.pause_ms }),
            refused: row.refused.map(|row| DeviceRefusal {
                why: row.why,
                discard_approved: row.given_up,
                reinit_allowed: row.emptied,
                incomplete: row.incomplete,
                use_older_files: row.as_it_is,
            }),
        })
    }
}

impl Row for Sdc {
    keyed!(SdcClients, SdcId, |row| row.id);

    fn tags(&self) -> Vec<Tag> {
        Vec::from_iter(tag::charged_to(&self.project))
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Sdc {
            name: self.name.clone(),
            registration: self.registration.as_ref().map(Into::into),
            approved: self.approved,
            nvme_host: self.nvme_host.clone(),
            nvme_gateway: self.nvme_gateway.clone(),
            project: self.project.clone(),
            former_name: self.former_name.clone().unwrap_or_default(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Sdc = decode_value(value)?;
        Ok(Self {
            id: parse_key(key)?,
            name: row.name,
            registration: registration(row.registration)?,
            approved: row.approved,
            nvme_host: row.nvme_host,
            nvme_gateway: row.nvme_gateway,
            project: row.project,
            former_name: Some(row.former_name).filter(|name| !name.is_empty()),
        })
    }
}
