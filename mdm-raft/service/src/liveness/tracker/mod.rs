//! The leader's failure detector: tracks SDS heartbeats and derives verdicts. Pure; time is an argument.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pflex_common::display::format_duration;
use pflex_mdm_core::{
    planner::{rebuild::NoSpaceReplicas, scrub::ReportedScrub},
    state::{
        DeviceSpace,
        limits::REVOKED_WITHIN_MS,
        model::{DeviceFaults, Setting, Settings},
    },
};
use pflex_proto::ids::{DeviceId, Incarnation, KeyId, ProcessId, Revision, SdsId};

use super::{
    StreamId,
    device::{DeviceEntry, DeviceHeartbeat, Resync},
    mass_failure::{GuardDecision, MassFailure, MassFailureGuard},
    slow_disks::DiskLatency,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the device statistics in a server's heartbeat stay valid.
const STATS_VALID_FOR: Duration = Duration::from_secs(5);

/// A server whose heartbeats are dropped opens a new stream every few seconds. After this long without one it is simply
/// down.
const REOPENS_WITHIN: Duration = Duration::from_secs(30);

/// Failure detection timeouts, from the cluster settings (`pflex cluster set`).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thresholds {
    /// Heartbeat timeout after which an SDS is declared down. Also the grace period of a new leader.
    pub(super) heartbeat_timeout: Duration,
    /// Delay before a server's broken heartbeat stream plus a refused connection count as death, so that a process has
    /// time to reconnect.
    pub(super) refused_delay: Duration,
    /// A device with pending IO and no completion for this long is declared down (safety rule S23). The default is
    /// generous, because a wrong verdict on a busy disk costs a resync.
    pub(super) stall_timeout: Duration,
    /// Whether a server's broken heartbeat stream plus a refused connection count as proof of death (safety rule S8).
    pub(super) refused_is_proof: bool,
}

impl Thresholds {
    pub(crate) fn from_settings(settings: &Settings) -> Self {
        let ms = |setting| Duration::from_millis(settings.get(setting));
        Self {
            heartbeat_timeout: ms(Setting::LivenessSilence),
            refused_delay: ms(Setting::LivenessRefused),
            stall_timeout: ms(Setting::DeviceStall),
            refused_is_proof: settings.get(Setting::ProofOfDeath) != 0,
        }
    }
}

/// A gap this long between scans means that the leader itself was paused, so missed heartbeats prove nothing.
const LEADER_PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

/// A server's heartbeat to the leader, after validation.
#[derive(Clone, Debug)]
pub(crate) struct ParsedHeartbeat {
    pub(crate) sds: SdsId,
    pub(crate) process: ProcessId,
    pub(crate) applied: Revision,
    /// The SDS can verify IO tokens with every generation of the signing secret up to this one.
    pub(crate) newest_key: KeyId,
    pub(crate) devices: Vec<DeviceHeartbeat>,
    /// How long the SDS has had no reply from the leader; zero if replies arrive.
    pub(crate) unanswered: Duration,
    /// Devices of other servers that have closed their connections to the SDS, and refuse new ones.
    pub(crate) ended_peers: Vec<(DeviceId, Incarnation)>,
}

/// What the replicated metadata records about an SDS, as input to failure detection.
#[derive(Clone, Debug)]
pub(crate) struct RegisteredSds {
    pub(crate) sds: SdsId,
    pub(crate) process: ProcessId,
    pub(crate) alive: bool,
    /// Placement groups are waiting for unflushed writes that this SDS may still have.
    pub(crate) is_awaited: bool,
    /// Each device with its current incarnation and whether it is in service.
    pub(crate) devices: Vec<(DeviceId, Incarnation, bool)>,
    /// The SDS must not be declared active yet: it has gone down repeatedly, or is cut off from others.
    pub(crate) is_damped: bool,
    /// The server's devices that have gone down repeatedly and must wait before they return to service.
    pub(crate) damped_devices: Vec<DeviceId>,
    /// The server's devices that crawl, and without which all PGs would take writes.
    pub(crate) dispensable_devices: Vec<DeviceId>,
}

/// A failure detection result for one SDS process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum LivenessVerdict {
    /// Failure detection declares the whole SDS down, not only some of its devices.
    Down { sds: SdsId, process: ProcessId, proven: bool, why: String },
    /// Failure detection declares these devices down, while their SDS stays active.
    DevicesDown { sds: SdsId, process: ProcessId, devices: Vec<(DeviceId, Incarnation)>, why: String },
    /// Failure detection declares the SDS or these devices, which were down, back in service.
    Returned { sds: SdsId, process: ProcessId, devices: Vec<(DeviceId, Incarnation)> },
}

/// Whether a registered SDS process is alive, as far as this leader knows from heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProcessStatus {
    /// The server's heartbeat stream is open; the value is the time since its last heartbeat.
    Alive(Duration),
    /// This MDM has not been the leader long enough to have received a heartbeat from the server.
    Unknown,
    /// The server's heartbeat stream broke or its heartbeats timed out.
    Dead,
}

/// The result of one failure detection scan of all SDSs.
#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    /// The server and device state changes (down or back) to propose to Raft now.
    pub(crate) verdicts: Vec<LivenessVerdict>,
    /// Set while the mass-failure guard delays declaring timed-out servers down.
    pub(crate) held: Option<MassFailure>,
    /// The mass-failure guard tripped in this scan, so leadership should be transferred for another MDM to check the
    /// servers.
    pub(crate) should_transfer: bool,
}

/// The heartbeat state of one SDS process.
#[derive(Debug)]
struct Entry {
    process: ProcessId,
    /// When the link between the server and this MDM was last known to work in both directions.
    last_contact: Instant,
    /// When the process may last have been sent a timestamp, without which it serves nothing for long (S20).
    last_heard: Instant,
    /// A heartbeat of this SDS process has arrived since this MDM became the leader.
    has_heartbeat: bool,
    stream: Option<StreamId>,
    /// When the SDS first and last opened a heartbeat stream since its last heartbeat.
    opened: Option<(Instant, Instant)>,
    /// When the server's heartbeat stream broke.
    broken: Option<Instant>,
    /// The server's control port refused a connection after its heartbeat stream broke.
    refused: bool,
    /// The SDS process announced its shutdown, so its heartbeats still in flight are ignored.
    has_shut_down: bool,
    applied: Revision,
    newest_key: KeyId,
    devices: BTreeMap<DeviceId, DeviceEntry>,
    /// The earliest [`DeviceEntry::sound_at`] of the last heartbeat, so that a scan need not visit each device.
    sound_at: Option<Instant>,
    ended_peers: Vec<(DeviceId, Incarnation)>,
}

/// The heartbeat state of all SDSs. Empty on followers.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    entries: BTreeMap<SdsId, Entry>,
    guard: MassFailureGuard,
    first_tick: Option<Instant>,
    last_tick: Option<Instant>,
    /// Each device's newest incarnation and journal position. They outlive the process, because a disk may move.
    journals: BTreeMap<DeviceId, (Incarnation, u64)>,
}

impl Tracker {
    /// Forgets all heartbeats when this MDM becomes the leader, which gives every SDS a full timeout.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    pub(super) fn record_heartbeat(&mut self, now: Instant, stream: StreamId, heartbeat: &ParsedHeartbeat) {
        let entry = self.entries.entry(heartbeat.sds).or_insert_with(|| Entry::new(heartbeat.process, now));
        if entry.process != heartbeat.process {
            *entry = Entry::new(heartbeat.process, now);
        }
        entry.last_heard = now;
        if entry.has_shut_down {
            return;
        }
        // On a one-way link the SDS receives no map or configurations, so it counts as silent since its last reply.
        entry.last_contact = now.checked_sub(heartbeat.unanswered).unwrap_or(now);
        entry.has_heartbeat = true;
        entry.stream = Some(stream);
        entry.opened = None;
        entry.broken = None;
        entry.refused = false;
        entry.applied = entry.applied.max(heartbeat.applied);
        entry.newest_key = heartbeat.newest_key;
        entry.ended_peers.clone_from(&heartbeat.ended_peers);
        entry.devices.retain(|id, _| heartbeat.devices.iter().any(|device| device.device == *id));
        for device in &heartbeat.devices {
            entry.devices.entry(device.device).or_insert_with(|| DeviceEntry::new(device, now)).update(device, now);
            let journal = self.journals.entry(device.device).or_default();
            *journal = (device.incarnation, device.journal_groups).max(*journal);
        }
        entry.sound_at = entry.devices.values().map(DeviceEntry::sound_at).min().flatten();
    }

    /// Records that a server opened a heartbeat stream. Only a heartbeat on the stream is a sign of health.
    pub(super) fn stream_opened(&mut self, now: Instant, sds: SdsId) {
        if let Some(entry) = self.entries.get_mut(&sds) {
            entry.opened.get_or_insert((now, now)).1 = now;
        }
    }

    /// A refused heartbeat is no sign of health, but it shows that large packets arrive.
    pub(super) fn heartbeat_refused(&mut self, sds: SdsId) {
        if let Some(entry) = self.entries.get_mut(&sds) {
            entry.opened = None;
        }
    }

    /// Returns the servers that keep opening streams on which no heartbeat arrives: small packets pass, padded ones do
    /// not.
    pub(super) fn streams_without_heartbeats(&self, now: Instant) -> Vec<SdsId> {
        let reopens = |(first, last): (Instant, Instant)| {
            last.saturating_duration_since(first) >= HEARTBEAT_INTERVAL
                && now.saturating_duration_since(last) < REOPENS_WITHIN
        };
        self.entries.iter().filter(|(_, entry)| entry.opened.is_some_and(reopens)).map(|(sds, _)| *sds).collect()
    }

    /// Records the end of a server's heartbeat stream. Ignores a stream that a newer one has replaced.
    pub(super) fn stream_ended(&mut self, now: Instant, sds: SdsId, stream: StreamId) {
        if let Some(entry) = self.entries.get_mut(&sds).filter(|entry| entry.stream == Some(stream)) {
            entry.stream = None;
            entry.broken = Some(now);
        }
    }

    /// Records that an SDS process announced its shutdown.
    pub(super) fn record_shutdown(&mut self, now: Instant, sds: SdsId, process: ProcessId) {
        let entry = self.entries.entry(sds).or_insert_with(|| Entry::new(process, now));
        if entry.process == process {
            entry.has_shut_down = true;
            entry.stream = None;
            entry.broken.get_or_insert(now);
        }
    }

    /// Returns the server processes whose heartbeat stream is broken and whose control port should be probed.
    pub(super) fn to_probe(&self) -> Vec<(SdsId, ProcessId)> {
        let broken = self.entries.iter().filter(|(_, entry)| entry.broken.is_some() && !entry.refused);
        broken.map(|(sds, entry)| (*sds, entry.process)).collect()
    }

    /// Records that a server's control port refused a connection.
    pub(super) fn record_connection_refused(&mut self, sds: SdsId, process: ProcessId) {
        if let Some(entry) = self.entries.get_mut(&sds).filter(|e| e.process == process && e.broken.is_some()) {
            entry.refused = true;
        }
    }

    /// Returns the time since an SDS's last heartbeat, or `None` if there was none during this leadership.
    pub(super) fn silence(&self, now: Instant, sds: SdsId) -> Option<Duration> {
        let entry = self.entries.get(&sds).filter(|entry| entry.has_heartbeat)?;
        Some(now.saturating_duration_since(entry.last_contact))
    }

    /// Returns whether any server has sent a heartbeat `within` that time.
    pub(super) fn hears_any(&self, now: Instant, within: Duration) -> bool {
        let is_heard = |entry: &Entry| entry.has_heartbeat && now.saturating_duration_since(entry.last_heard) < within;
        self.entries.values().any(is_heard)
    }

    /// Gives every server and device a full timeout, because the leader itself has caused their silence.
    pub(super) fn restart_timeouts(&mut self, now: Instant) {
        for entry in self.entries.values_mut() {
            entry.last_contact = now;
            entry.devices.values_mut().for_each(|device| device.reset_stall_timer(now));
        }
    }

    /// Returns whether an SDS process is alive, using `silence` as the heartbeat timeout.
    pub(super) fn process_status(
        &self,
        now: Instant,
        sds: SdsId,
        process: ProcessId,
        silence: Duration,
    ) -> ProcessStatus {
        let Some(entry) = self.entries.get(&sds).filter(|entry| entry.process == process) else {
            return ProcessStatus::Unknown;
        };
        let elapsed = now.saturating_duration_since(entry.last_contact);
        match (entry.has_heartbeat, entry.stream) {
            _ if elapsed >= silence || entry.broken.is_some() => ProcessStatus::Dead,
            (false, _) => ProcessStatus::Unknown,
            (true, Some(_)) => ProcessStatus::Alive(elapsed),
            (true, None) => ProcessStatus::Dead,
        }
    }

    /// Returns the state of the servers with a recent heartbeat.
    fn recent_entries(&self, now: Instant) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(move |entry| now.saturating_duration_since(entry.last_contact) < STATS_VALID_FOR)
    }

    /// Returns the recently reported resync progress of each device that has any.
    pub(super) fn resync(&self, now: Instant) -> BTreeMap<DeviceId, Resync> {
        let entries = self.recent_entries(now);
        let devices = entries.flat_map(|entry| &entry.devices).filter(|(_, device)| device.resync != Resync::default());
        devices.map(|(id, device)| (*id, device.resync)).collect()
    }

    /// Returns each device's last reported incarnation and number of durable journal groups, even if it has since gone
    /// silent.
    pub(super) fn journals(&self) -> BTreeMap<DeviceId, (Incarnation, u64)> {
        self.journals.clone()
    }

    /// Returns whether a server can no longer serve from a device: its registered `process` does not have it open, or
    /// has been silent for so long that it admits no IO (safety rule S37).
    pub(super) fn has_given_up(&self, now: Instant, sds: SdsId, process: Option<ProcessId>, device: DeviceId) -> bool {
        let is_fenced = |since| now.saturating_duration_since(since) >= Duration::from_millis(REVOKED_WITHIN_MS);
        let last_heard = self.entries.get(&sds).map(|entry| entry.last_heard);
        self.has_closed(sds, process, device) || last_heard.or(self.first_tick).is_some_and(is_fenced)
    }

    /// Returns whether the heartbeats of a server's registered `process` do not list a device.
    pub(super) fn has_closed(&self, sds: SdsId, process: Option<ProcessId>, device: DeviceId) -> bool {
        self.entries.get(&sds).is_some_and(|entry| {
            Some(entry.process) == process && entry.has_heartbeat && !entry.devices.contains_key(&device)
        })
    }

    /// Returns the devices that work according to a server's last heartbeat.
    pub(super) fn working_devices(&self, now: Instant, sds: SdsId, thresholds: &Thresholds) -> Vec<DeviceId> {
        let devices =
            self.entries.get(&sds).filter(|entry| entry.stream.is_some()).into_iter().flat_map(|it| &it.devices);
        devices
            .filter(|(_, it)| it.failure_reason(now, thresholds.stall_timeout).is_none())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the disks that crawl, for however short a time.
    pub(super) fn crawling(&self, now: Instant) -> BTreeMap<DeviceId, Duration> {
        let devices = self.recent_entries(now).filter(|it| it.sound_at.is_none()).flat_map(|entry| &entry.devices);
        devices.map(|(id, device)| (*id, device.crawling_for)).filter(|(_, length)| !length.is_zero()).collect()
    }

    /// Returns the last reported latency counters of each disk.
    pub(super) fn disks(&self) -> BTreeMap<DeviceId, DiskLatency> {
        let devices = self.entries.values().filter(|entry| entry.has_heartbeat).flat_map(|entry| &entry.devices);
        devices.map(|(id, device)| (*id, device.disk())).collect()
    }

    /// Returns the recently reported fault counters and scrub progress of each device.
    pub(super) fn faults(&self, now: Instant) -> BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)> {
        let entries = self.recent_entries(now);
        let devices = entries.flat_map(|entry| &entry.devices);
        devices.map(|(id, device)| (*id, (device.faults, device.scrub))).collect()
    }

    /// Returns the recently reported free space of each device.
    pub(super) fn free_space(&self, now: Instant) -> BTreeMap<DeviceId, DeviceSpace> {
        let entries = self.recent_entries(now);
        entries.flat_map(|entry| &entry.devices).filter_map(|(id, device)| Some((*id, device.space?))).collect()
    }

    /// Returns the replicas that primaries recently failed to resync because the target device is full.
    pub(super) fn no_space(&self, now: Instant) -> NoSpaceReplicas {
        let entries = self.recent_entries(now);
        entries.flat_map(|entry| entry.devices.values()).flat_map(|device| device.no_space.iter().copied()).collect()
    }

    /// Returns the map revision that an SDS process has applied, if it has sent a heartbeat.
    pub(super) fn applied(&self, sds: SdsId, process: ProcessId) -> Option<Revision> {
        self.entries
            .get(&sds)
            .filter(|entry| entry.process == process && entry.has_heartbeat)
            .map(|entry| entry.applied)
    }

    /// Returns the newest generation of the IO token signing secret that an SDS process has reported during this
    /// leadership.
    pub(super) fn newest_key(&self, sds: SdsId, process: ProcessId) -> Option<KeyId> {
        self.entries
            .get(&sds)
            .filter(|entry| entry.process == process && entry.has_heartbeat)
            .map(|entry| entry.newest_key)
    }

    /// Scans the registered SDSs and returns the verdicts. `is_confirming` means that the previous leader triggered the
    /// mass-failure guard and handed over: any number of SDSs that have not reached this leader either are declared
    /// down.
    pub(crate) fn scan(
        &mut self,
        now: Instant,
        servers: &[RegisteredSds],
        thresholds: &Thresholds,
        is_confirming: bool,
    ) -> ScanResult {
        let was_paused =
            self.last_tick.is_some_and(|last| now.saturating_duration_since(last) > LEADER_PAUSE_THRESHOLD);
        if was_paused {
            self.restart_timeouts(now);
        }
        self.last_tick = Some(now);
        self.first_tick.get_or_insert(now);
        if self.journals.len() > servers.iter().map(|row| row.devices.len()).sum() {
            let known: BTreeSet<DeviceId> =
                servers.iter().flat_map(|row| &row.devices).map(|device| device.0).collect();
            self.journals.retain(|device, _| known.contains(device));
        }
        let registered: BTreeSet<SdsId> = servers.iter().map(|row| row.sds).collect();
        self.entries.retain(|sds, _| registered.contains(sds));
        let ended: BTreeSet<_> = self.recent_entries(now).flat_map(|entry| &entry.ended_peers).copied().collect();
        let mut verdicts = Vec::new();
        let mut silent = BTreeSet::new();
        let mut near_timeout = BTreeSet::new();
        for row in servers {
            let entry = self.entries.entry(row.sds).or_insert_with(|| Entry::new(row.process, now));
            if entry.process != row.process {
                // A newly registered SDS process gets a full heartbeat timeout from now.
                *entry = Entry::new(row.process, now);
            }
            let is_seen_ended = || row.alive && row.devices.iter().any(|it| ended.contains(&(it.0, it.1)));
            if !entry.has_heartbeat && (is_seen_ended() || (row.is_awaited && entry.has_timed_out(now, thresholds))) {
                // The server process ended before this leadership began, so there is no heartbeat stream that could
                // break. Treat it as broken.
                entry.broken.get_or_insert(now);
            }
            if row.alive && !entry.is_proven_dead(now, thresholds) {
                if entry.has_timed_out(now, thresholds) && (entry.has_heartbeat || !is_confirming) {
                    silent.insert(row.sds);
                }
                if entry.is_near_timeout(now, thresholds) {
                    near_timeout.insert(row.sds);
                }
            }
            verdicts.extend(entry.verdict(now, row, thresholds));
        }
        let alive = servers.iter().filter(|row| row.alive).map(|row| row.sds).collect();
        let mass_failure = self.guard.detect(now, thresholds.heartbeat_timeout, &near_timeout, &alive);
        let Some(mass_failure) = mass_failure.filter(|_| !silent.is_empty()) else {
            return ScanResult { verdicts, held: None, should_transfer: false };
        };
        match self.guard.decide(now) {
            GuardDecision::DeclareDown => ScanResult { verdicts, held: None, should_transfer: false },
            decision @ (GuardDecision::KeepHolding | GuardDecision::StartHold) => {
                verdicts
                    .retain(|verdict| !matches!(verdict, LivenessVerdict::Down { sds, .. } if silent.contains(sds)));
                ScanResult { verdicts, held: Some(mass_failure), should_transfer: decision == GuardDecision::StartHold }
            }
        }
    }
}

impl Entry {
    fn new(process: ProcessId, now: Instant) -> Self {
        Self {
            process,
            last_contact: now,
            last_heard: now,
            has_heartbeat: false,
            stream: None,
            opened: None,
            broken: None,
            refused: false,
            has_shut_down: false,
            applied: Revision(0),
            newest_key: KeyId(0),
            devices: BTreeMap::new(),
            sound_at: None,
            ended_peers: Vec::new(),
        }
    }

    fn verdict(&self, now: Instant, row: &RegisteredSds, thresholds: &Thresholds) -> Option<LivenessVerdict> {
        let sds = row.sds;
        let process = self.process;
        if row.alive
            && let Some(why) = self.down_reason(now, thresholds)
        {
            return Some(LivenessVerdict::Down { sds, process, proven: self.is_proven_dead(now, thresholds), why });
        }
        if row.is_awaited && self.is_proven_dead(now, thresholds) {
            let why = "its process exited, and writes that were only in its memory are lost".to_owned();
            return Some(LivenessVerdict::Down { sds, process, proven: true, why });
        }
        if self.stream.is_none() || self.has_timed_out(now, thresholds) {
            return None;
        }
        let is_sound = self.sound_at.is_some_and(|at| now.saturating_duration_since(at) < thresholds.stall_timeout);
        let failure_of = |device: &(DeviceId, Incarnation, bool)| {
            if is_sound { None } else { self.device_down_reason(now, row, device.0, device.1, thresholds) }
        };
        let may_readmit = |device: &DeviceId| !row.damped_devices.contains(device);
        if !row.alive {
            if row.is_damped {
                return None;
            }
            let healthy =
                row.devices.iter().filter(|d| may_readmit(&d.0) && self.has_open(d.0, d.1) && failure_of(d).is_none());
            return Some(LivenessVerdict::Returned { sds, process, devices: healthy.map(|d| (d.0, d.1)).collect() });
        }
        let failed: Vec<_> =
            row.devices.iter().filter(|d| d.2).filter_map(|d| Some((d.0, d.1, failure_of(d)?))).collect();
        if let Some((_, _, why)) = failed.first() {
            let why = why.clone();
            let devices = failed.iter().map(|d| (d.0, d.1)).collect();
            return Some(LivenessVerdict::DevicesDown { sds, process, devices, why });
        }
        let healthy: Vec<_> = row
            .devices
            .iter()
            .filter(|d| !d.2 && may_readmit(&d.0) && self.has_open(d.0, d.1) && failure_of(d).is_none())
            .map(|d| (d.0, d.1))
            .collect();
        (!healthy.is_empty()).then_some(LivenessVerdict::Returned { sds, process, devices: healthy })
    }

    fn has_timed_out(&self, now: Instant, thresholds: &Thresholds) -> bool {
        now.saturating_duration_since(self.last_contact) >= thresholds.heartbeat_timeout
    }

    /// Returns whether an SDS is close to its timeout. Servers that fail together time out up to one heartbeat interval
    /// apart, so without this the first would be judged alone.
    fn is_near_timeout(&self, now: Instant, thresholds: &Thresholds) -> bool {
        let elapsed = now.saturating_duration_since(self.last_contact);
        elapsed >= thresholds.heartbeat_timeout.saturating_sub(HEARTBEAT_INTERVAL).max(thresholds.heartbeat_timeout / 2)
    }

    /// Returns whether the server's heartbeat stream broke and its control port refuses connections, which proves that
    /// the process has exited (safety rule S8).
    fn is_proven_dead(&self, now: Instant, thresholds: &Thresholds) -> bool {
        let broken = self.broken.filter(|_| self.refused && thresholds.refused_is_proof);
        broken.is_some_and(|since| now.saturating_duration_since(since) >= thresholds.refused_delay)
    }

    /// Returns why the whole SDS is down, or `None` if it is not.
    fn down_reason(&self, now: Instant, thresholds: &Thresholds) -> Option<String> {
        if self.is_proven_dead(now, thresholds) {
            Some("connection refused".to_owned())
        } else if self.has_timed_out(now, thresholds) {
            Some(format!("heartbeat timed out after {}", format_duration(thresholds.heartbeat_timeout)))
        } else {
            None
        }
    }

    fn has_open(&self, device: DeviceId, incarnation: Incarnation) -> bool {
        self.devices.get(&device).is_some_and(|entry| entry.incarnation == incarnation)
    }

    /// Returns why a device is down, or `None` if it is healthy or absent from the heartbeat.
    fn device_down_reason(
        &self,
        now: Instant,
        row: &RegisteredSds,
        device: DeviceId,
        incarnation: Incarnation,
        thresholds: &Thresholds,
    ) -> Option<String> {
        let entry = self.devices.get(&device).filter(|entry| entry.incarnation == incarnation)?;
        let mut why = entry.failure_reason(now, thresholds.stall_timeout);
        if why.is_none() && row.dispensable_devices.contains(&device) {
            why = entry.crawl_reason(thresholds.stall_timeout);
        }
        why.map(|why| format!("device {device} {why}"))
    }
}

#[cfg(test)]
mod tests;
