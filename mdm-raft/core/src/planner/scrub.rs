//! Starts and ends pool scrubs, and logs the disk faults that devices report. It depends only on the replicated state
//! and the latest heartbeats, so a new leader simply continues.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, LogTime, Revision};

use crate::{
    command::{Body, proto},
    state::{
        State,
        model::{DeviceFaults, Pool, ScrubFindings, Setting},
    },
};

/// The minimum interval between Raft log entries about one device's faults. The counters are cumulative.
const FAULT_LOG_INTERVAL_MS: u64 = 60_000;

/// Returns the scrub and disk fault commands to propose now.
pub fn commands(state: &State, now: LogTime, disks: &BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)>) -> Vec<Body> {
    let notes = disks.iter().filter_map(|(id, (faults, _))| fault_command(state, now, *id, faults));
    let scrubs = state.all_pools().filter_map(|pool| scrub_command(state, now, pool, disks));
    notes.chain(scrubs).collect()
}

fn fault_command(state: &State, now: LogTime, id: DeviceId, faults: &DeviceFaults) -> Option<Body> {
    let device = state.device(id).filter(|device| device.incarnation == faults.incarnation)?;
    let known = device.faults.as_ref();
    let due = known.is_none_or(|known| now.get().saturating_sub(known.recorded_at.get()) >= FAULT_LOG_INTERVAL_MS);
    // The blocks that a primary's scrub finds may be on another disk, which then reports their repair.
    let new = DeviceFaults { scrub_bad_blocks: 0, ..faults.since(known) };
    (due && new.any()).then(|| {
        Body::NoteDevice(proto::NoteDevice {
            device_id: id.get(),
            incarnation: faults.incarnation.get(),
            repaired_blocks: faults.repaired_blocks,
            unreadable_blocks: faults.unreadable_blocks,
            scrub_bad_blocks: faults.scrub_bad_blocks,
            scrub_mismatches: faults.scrub_mismatches,
        })
    })
}

/// Returns a command to start a scrub that is due, or to end one that every live device has finished.
fn scrub_command(
    state: &State,
    now: LogTime,
    pool: &Pool,
    disks: &BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)>,
) -> Option<Body> {
    let Some(running) = pool.scrub.filter(|scrub| scrub.is_running()) else {
        let interval_ms = state.settings().get(Setting::ScrubInterval) * 1_000;
        let last = pool.scrub.map_or(0, |scrub| scrub.started.at.get());
        let due = pool.used && interval_ms > 0 && now.get().saturating_sub(last) >= interval_ms;
        return due.then(|| Body::StartScrub(proto::StartScrub { pool: pool.name.clone() }));
    };
    // A device that finished its scrub may since have become primary of a PG that is not yet scrubbed. So accept "done"
    // only from a heartbeat that reflects the newest PG configurations.
    let newest = state.pgs_of(pool.id).map(|pg| pg.since).max().unwrap_or_default();
    let mut found = proto::ScrubFound::default();
    let mut devices = state.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive).peekable();
    // If the pool has no live device, nothing was scrubbed, so its scrub must not end.
    devices.peek()?;
    for device in devices {
        let (_, reported) = disks.get(&device.id)?;
        if reported.pass != running.pass || !reported.done || reported.as_of < newest {
            return None;
        }
        found.chunks += reported.found.chunks;
        found.bad_blocks += reported.found.bad_blocks;
        found.mismatches += reported.found.mismatches;
        found.unreadable_chunks += reported.found.unreadable_chunks;
    }
    Some(Body::EndScrub(proto::EndScrub { pool_id: pool.id.get(), pass: running.pass, found: Some(found) }))
}

/// A device's progress in a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReportedScrub {
    /// The scrub pass that the device is working on; 0 if none.
    pub pass: u64,
    /// Whether the device has finished that pass.
    pub done: bool,
    /// The map revision that determined which placement groups the device scrubs as primary.
    pub as_of: Revision,
    /// What the device has found in its current scrub pass.
    pub found: ScrubFindings,
}
