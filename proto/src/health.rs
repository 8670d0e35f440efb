//! The vocabulary of health findings, which the MDM produces and the command line and the console render.

use crate::pb::{ClusterMember, ClusterStatus, Reason};

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal, $remedy:literal;)*) => {
        /// The kind of a finding. Programs compare its spelling, which never changes.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Code { $($(#[doc = $doc])* $name,)* }

        impl Code {
            /// All codes.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the code as the API spells it.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Returns the code's doc comment, which is its entry in `docs/reference/health-codes.md`.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*),)* }.trim_ascii_start()
            }

            /// Returns the remedy for a finding that has no more specific one.
            pub const fn remedy(self) -> &'static str {
                match self { $(Self::$name => $remedy,)* }
            }
        }
    };
}

codes! {
    /// Fewer than a majority of the voting MDMs are up.
    NoQuorum = "no-quorum", "start the missing MDMs; if they are lost for good, run `pflex mdm recover`";
    /// No MDM leader is known or reachable.
    NoLeader = "no-leader", "check that a majority of the MDMs runs, and the network between them";
    /// The leader reaches no server, although clients do. It [stands aside](../guides/quorum.md#the-grace).
    LeaderIsolated = "leader-isolated", "repair the network between the MDMs and the servers";
    /// The servers hear no leader, and serve IO on their [grace](../guides/quorum.md#the-grace).
    IoOnGrace = "io-on-grace", "restore the quorum, and restart no server meanwhile";
    /// Without a quorum, IO stops when its tokens expire, or after their grace.
    IoStopping = "io-stopping", "restore the quorum";
    /// The IO tokens have expired for lack of a quorum.
    IoStopped = "io-stopped", "restore the quorum";
    /// The MDM that answered cannot tell whether IO has stopped.
    IoUnknown = "io-unknown", "ask another MDM, or restore the quorum";
    /// A voter or a link between voters is down, and one more failure may lose the quorum.
    QuorumAtRisk = "quorum-at-risk", "start or replace the MDMs that are down, or repair the network";
    /// An even number of MDMs votes, and a spare could make it odd.
    VotersMissing = "voters-missing", "start a spare, or give it a vote with `pflex mdm add`";
    /// An MDM does not acknowledge the leader.
    MdmDown = "mdm-down", "check its process, log and network, or run `pflex mdm replace`";
    /// An MDM answers, but stores no log entries.
    MdmStalled = "mdm-stalled", "check its disk";
    /// An MDM takes long to store log entries.
    MdmSlow = "mdm-slow", "check its disk, or run `pflex mdm replace`";
    /// An MDM has failed repeatedly.
    MdmUnstable = "mdm-unstable", "check its log, or run `pflex mdm replace`";
    /// Two running MDMs cannot reach each other.
    MdmLinkDown = "mdm-link-down", "check the network between them";
    /// A new leader has not heard from an MDM yet.
    MdmUnknown = "mdm-unknown", "wait a few seconds";
    /// The log of an MDM stays behind.
    MdmLagging = "mdm-lagging", "check its disk and its network path to the leader";
    /// The file system of an MDM is nearly or completely full.
    MdmDiskSpace = "mdm-disk-space", "free some space";
    /// The MDM that answered is not in the cluster.
    NotAMember = "not-a-member", "ask another MDM";
    /// A change of the voters is unfinished.
    MembershipChanging = "membership-changing", "wait until the leader finishes it";
    /// The MDMs' files are older than the cluster.
    HistoryMissing = "history-missing", "put the current files back, or restore the MDMs";
    /// An MDM from [before a restore](../guides/mdm-backup-and-restore.md#former-mdms) is running; a warning if it may
    /// still serve.
    FormerMdm = "former-mdm", "stop it, and delete its data directory";
    /// A follower answered, which does not know all findings.
    StaleView = "stale-view", "ask the leader";
    /// IO would stop within a minute without a quorum, although all servers support a
    /// [grace](../guides/quorum.md#the-grace).
    GraceOff = "grace-off", "run `pflex settings set grace.length_s=4h`";
    /// Servers cannot reach each other's control port, which the grace needs.
    GraceAtRisk = "grace-at-risk", "open port 9100 between the servers";
    /// The leader reaches fewer than half of the servers, so a revocation waits for the others' grace to end.
    FencingDelayed = "fencing-delayed", "start the servers, or if they are switched off, run `pflex sds confirm-off`";
    /// One MDM failure loses the quorum.
    SingleMdm = "single-mdm", "run three or five MDMs";
    /// One disk failure loses data.
    SingleCopy = "single-copy", "give the pool more copies with `pflex pool set-copies`";
    /// One host has a majority of the MDMs, or all servers of a pool.
    SingleHost = "single-host", "spread them over more hosts";
    /// The failure of one [fault set](../guides/nodes.md#fault-sets) would end the quorum; a notice if it would only
    /// block a pool.
    FaultSetNeeded = "fault-set-needed", "run MDMs in three fault sets, to which the leader then moves votes";
    /// Some servers or voting MDMs have a fault set, and others have none.
    FaultSetMissing = "fault-set-missing", "run `pflex node set NODE --fault-set NAME`";
    /// The cluster or a pool waits for the end of a restore.
    Recovering = "recovering", "start all servers, then run `pflex cluster end-recovery`";
    /// A restore waits for a server.
    ServerAwaited = "server-awaited", "start the server";
    /// Devices hold replicas that the restored metadata lacks.
    UnknownReplicas = "unknown-replicas", "start the servers that were added after the backup";
    /// A server was added, but never started.
    ServerNeverSeen = "server-never-seen", "start or remove it";
    /// A server sends no heartbeats.
    ServerDown = "server-down", "check its process, host and network";
    /// A server sends heartbeats, but no health reports.
    ServerStale = "server-stale", "check its log and its load";
    /// A server in maintenance is down.
    ServerMaintenance = "server-maintenance", "start it, then run `pflex sds maintenance exit`";
    /// A node has its [turn](../guides/nodes.md#rebooting), is being removed, or restarts a daemon for an upgrade.
    NodeChore = "node-chore", "see `pflex node show`";
    /// The [removal of a node](../guides/nodes.md#removing) cannot continue.
    ChoreStuck = "chore-stuck", "see `pflex node show`";
    /// A node or its server has been in maintenance for longer than `maintenance.limit_s`.
    MaintenanceOverdue = "maintenance-overdue", "run `pflex node maintenance exit`, or `pflex node remove`";
    /// The leader restarts the daemons for an [upgrade](../guides/upgrades.md#the-procedure).
    Upgrading = "upgrading", "follow it with `pflex cluster upgrade`";
    /// An upgrade has stopped at a problem.
    UpgradeStopped = "upgrade-stopped", "see to the problem, and run `pflex cluster upgrade` again";
    /// A client, or the command line, cannot reach a server.
    ServerUnreachable = "server-unreachable", "check the server and the network path to it";
    /// Two running processes [cannot reach each other](../troubleshooting/network.md); a notice once the link works
    /// again, until it is trusted.
    LinkDown = "link-down", "see `pflex links`, and repair the network";
    /// A link [loses packets](../troubleshooting/network.md); a notice once it is clean again, until it is trusted.
    LinkLossy = "link-lossy", "see `pflex links`, and check the cable, the network card and the switch";
    /// A link drops large packets.
    PacketsDropped = "packets-dropped", "check the MTU";
    /// One of [several networks](../guides/networks.md#faults) fails between two hosts, which use another; a notice once
    /// it works again, until it is trusted.
    PathAvoided = "path-avoided", "check the cable, the network card, the switch and the firewall of that network";
    /// Two hosts have the same address on one of [several networks](../guides/networks.md); a notice if a server or an MDM
    /// has other networks than most.
    NetworksDiffer = "networks-differ", "run `pflex setup set-address` on its host, with all its addresses";
    /// A device is out of service.
    DeviceDown = "device-down", "see `pflex why device`, and repair or replace it";
    /// A disk in a server's configuration is not in use, for example because it belongs to another cluster.
    DeviceRefused = "device-refused", "correct or delete its entry in the configuration, and reload the server";
    /// A device is much slower than the others.
    DeviceSlow = "device-slow", "check or replace the disk";
    /// A disk [predicts its own failure](../guides/disks-and-servers.md#disk-health).
    DiskFailing = "disk-failing", "replace it with `pflex setup replace-disk` on its host";
    /// A disk reports media errors or a critical temperature.
    DiskWarning = "disk-warning", "check it with `smartctl -x`, and scrub its pool";
    /// Blocks of a disk were damaged or unreadable, and were repaired from other replicas.
    DiskDamaged = "disk-damaged", "scrub its pool, and replace the disk if the number grows";
    /// A disk has used 90 % of its rated endurance; a warning from 100 %.
    DiskWorn = "disk-worn", "replace it with `pflex setup replace-disk` on its host";
    /// Devices cannot be read without their server's data directory.
    NotSelfContained = "not-self-contained", "run `pflex device convert --all` once no downgrade is needed";
    /// The catalog cannot be written to a device, so a restore from that disk would miss recent changes.
    CatalogOutdated = "catalog-outdated", "free some space in its pool, or check the disk";
    /// A client with mapped volumes sends no reports.
    ClientDown = "client-down", "check its process, host and network";
    /// A console sends no reports.
    ConsoleDown = "console-down", "start it, or run `pflex mgmt remove`";
    /// A clock differs from those of most components.
    ClockSkew = "clock-skew", "check NTP on its host";
    /// A [console](../guides/console.md#several-consoles) has lately failed to deliver an alert, or to poll the cluster.
    AlertsFailing = "alerts-failing", "see its log, and run `pflex alert test` on its host";
    /// The OTLP export of a process keeps failing.
    TelemetryFailing = "telemetry-failing", "check the collector, and the OTLP endpoint of the process";
    /// A server or client does not follow the cluster map.
    MapLagging = "map-lagging", "check its network path to the MDMs, or restart it";
    /// A request has waited for a long time.
    IoBlocked = "io-blocked", "see `pflex why volume`";
    /// The IO of an [attached device](../guides/attach.md#troubleshooting) fails until it is detached, or some failed
    /// at its `--io-deadline` in the last minute.
    AttachmentFailed = "attachment-failed", "on its host, unmount it and run `pflex volume detach`";
    /// A client cannot open an encrypted volume.
    VolumeKeyMissing = "volume-key-missing", "give the client its key file";
    /// Some data has no in-sync replica in service.
    PgsUnavailable = "pgs-unavailable", "bring back the servers or devices that are down";
    /// The primary of some data is in service, but for 15 seconds has not served it, or has held all requests.
    PgsStalled = "pgs-stalled", "check the other findings and the server's log; if nothing explains it, restart the server";
    /// Fewer replicas are in sync than the minimum.
    WritesBlocked = "writes-blocked", "bring back the servers or devices that are down";
    /// Some data is down to one in-sync replica.
    PgsLastReplica = "pgs-last-replica", "bring back what is down, or wait for the rebuild";
    /// Some data has fewer replicas than configured.
    PgsDegraded = "pgs-degraded", "bring back what is down, or wait for the rebuild";
    /// Some coded data has fewer shards in service than reading it needs.
    ShardsUnavailable = "shards-unavailable", "bring back the servers or devices that are down";
    /// A coded pool has no spare server or fault set on which to rebuild the shards of a lost one.
    CannotHeal = "cannot-heal", "add a server";
    /// Writes to a coded pool wait for sealing to free space.
    WritersSlowed = "writers-slowed", "add devices, or move volumes with random writes to a replicated pool";
    /// A coded pool needs to seal data for space, but too few of its devices are in service.
    SealingBlocked = "sealing-blocked", "bring back what is down, or wait for the rebuild";
    /// Replicas of the same data share a server or fault set, because a disk or a server was moved.
    ReplicasColocated = "replicas-colocated", "wait until they have moved; see `pflex rebuild list`";
    /// A pool has too few devices to be placed.
    PgsUnassigned = "pgs-unassigned", "add servers or devices";
    /// A pool's count of placement groups leaves devices idle, or gives each too few replicas.
    TooFewPgs = "too-few-pgs", "run `pflex pool set-pgs POOL auto`";
    /// A pool is at the maximum PG count and has too few PGs per device, which slows rebuilds.
    PoolTooLarge = "pool-too-large", "put some devices into another pool";
    /// A forced promotion is in progress.
    PgFrozen = "pg-frozen", "finish it, or run `pflex pg unfreeze`";
    /// A server ignores the minimum of in-sync replicas.
    MinimumUnenforced = "minimum-unenforced", "upgrade the server";
    /// Replicas cannot be placed or moved.
    PlacementBlocked = "placement-blocked", "add servers or devices";
    /// A pool has passed its first threshold.
    PoolFilling = "pool-filling", "add devices or delete volumes";
    /// A pool has passed its second threshold.
    PoolNearlyFull = "pool-nearly-full", "add devices or delete volumes";
    /// Writes that need new space fail.
    PoolFull = "pool-full", "add devices or delete volumes";
    /// No replica can read some chunks.
    DataUnreadable = "data-unreadable", "overwrite them, or restore the volume";
    /// Volumes [have lost writes](health.md#lost-data), or may have.
    DataLost = "data-lost", "check or restore the volumes, then run `pflex cluster acknowledge-loss`";
    /// Replicas [differ](../guides/verifying-replicas.md) although their checksums are valid. All of them are kept.
    ReplicasDiffer = "replicas-differ", "list them with `pflex volume differences`, check each server's data with `pflex volume export VOLUME FILE --replicas-of SERVER`, then run `pflex volume keep-replicas`";
    /// Replicas that a release before 0.7.0 wrote have not been [compared](../guides/verifying-replicas.md) yet.
    ReplicasUnverified = "replicas-unverified", "finish the upgrade, and wait for the comparison";
    /// The last scrub found unreadable blocks.
    ScrubBadBlocks = "scrub-bad-blocks", "check the disks, and scrub again";
    /// The last scrub found replicas that differ, or unreadable chunks.
    ScrubErrors = "scrub-errors", "see `pflex event list`, and scrub again";
    /// A rebuild has waited for 15 minutes.
    RebuildStuck = "rebuild-stuck", "see `pflex rebuild list`";
    /// A background job makes no progress.
    JobStalled = "job-stalled", "see `pflex why` for its object";
    /// A [limit](settings.md#limits) is 90 % used, a tree of [clones](../guides/snapshots.md#many-clones) is due for
    /// flattening, or a volume that inherits layers has 112 of them stacked.
    LimitNear = "limit-near", "see `pflex limits`, and delete what is no longer needed";
    /// A limit refuses new objects; a warning if clones share it, and otherwise a notice.
    LimitReached = "limit-reached", "see `pflex limits`, and delete what is no longer needed";
    /// A user or key has used up its share of a limit.
    ShareReached = "share-reached", "correct the program that uses it, or delete the key";
    /// A snapshot that is due cannot be taken.
    ScheduleFailing = "schedule-failing", "see `pflex why schedule`";
    /// A backup target is unusable, or backups fail or are overdue.
    BackupFailing = "backup-failing", "see `pflex backup job list`";
    /// A volume lacks the [backup](../guides/volume-backups.md#is-each-volume-protected) or the readable
    /// [standby copy](../guides/replication.md#what-follows-a-volume) that it should have.
    VolumeUnprotected = "volume-unprotected", "see `pflex why volume`";
    /// A backup schedule was restored with the MDMs, and deletes nothing until it is set again.
    RetentionHeld = "retention-held", "check the retention, and set it again";
    /// A peer cluster is not connected.
    PeerUnreachable = "peer-unreachable", "see `pflex peer list`";
    /// A replication does not meet its objective, or is not running.
    ReplicationBehind = "replication-behind", "see `pflex why replication`";
    /// Both sides of a replication are primaries.
    SplitBrain = "split-brain", "run `pflex replication demote` on one side";
    /// Both sides of a replication are standbys.
    NoPrimary = "no-primary", "run `pflex replication failover` on one side";
    /// An NVMe gateway does not work.
    GatewayDown = "gateway-down", "see `pflex gateway list`";
    /// The release of an NVMe gateway cannot serve hosts with networks or PowerFlex's identifiers.
    GatewayOutdated = "gateway-outdated", "upgrade its client";
    /// An NVMe host cannot connect.
    HostBlocked = "host-blocked", "see `pflex host show`";
    /// An NVMe host has lost all its paths without disconnecting.
    HostNoPath = "host-no-path", "check the host and its network; if it is gone, unmap its volumes";
    /// An NVMe host has only one path.
    HostSinglePath = "host-single-path", "run the output of `pflex host connect-command` on it";
}

/// The most stalled placement groups that a server reports for one device.
pub const MAX_STALLED_PGS: usize = 64;

crate::spelled! {
    /// How much a finding matters. The API has these words.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Severity {
        /// A notice; the cluster's health stays `ok`.
        Info = "info",
        /// The cluster is `degraded`.
        Warning = "warning",
        /// The cluster is `critical`.
        Critical = "critical",
    }
}

impl Reason {
    /// Creates a finding with its code's general remedy.
    pub fn new(code: Code, severity: Severity, object: String, cause: String) -> Self {
        Self {
            object,
            severity: severity.as_str().to_owned(),
            why: cause.clone(),
            code: code.as_str().to_owned(),
            cause,
            remedy: code.remedy().to_owned(),
            since_ms: 0,
            ..Self::default()
        }
    }

    /// Returns the code, unless the MDM is too old to send one or sent a newer one.
    pub fn known_code(&self) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.as_str() == self.code)
    }

    /// Whether something is wrong or a process is away, as opposed to a notice about the configuration.
    pub fn is_fault(&self) -> bool {
        self.level() > Severity::Info || matches!(self.known_code(), Some(Code::ConsoleDown | Code::ServerMaintenance))
    }

    /// Returns the severity; an unknown one counts as critical.
    pub fn level(&self) -> Severity {
        [Severity::Info, Severity::Warning]
            .into_iter()
            .find(|it| it.as_str() == self.severity)
            .unwrap_or(Severity::Critical)
    }
}

impl ClusterStatus {
    /// Adds findings, and derives the health from all of them.
    pub fn add_reasons(&mut self, reasons: impl IntoIterator<Item = Reason>) {
        self.reasons.extend(reasons);
        let health = match self.reasons.iter().map(Reason::level).max() {
            None | Some(Severity::Info) => "ok",
            Some(Severity::Warning) => "degraded",
            Some(Severity::Critical) => "critical",
        };
        health.clone_into(&mut self.health);
    }

    /// Whether there is a finding with this code.
    pub fn has(&self, code: Code) -> bool {
        self.reasons.iter().any(|reason| reason.code == code.as_str())
    }

    /// Records that the caller reached no leader, so that an old or a follower's status cannot pass for `ok`.
    pub fn mark_leader_unreachable(&mut self) {
        if !self.has(Code::NoQuorum) && !self.has(Code::NoLeader) {
            // The caller may be the only one that is cut off, so this says nothing about IO.
            let cause = "no leader can be reached from here, so this state may be outdated";
            self.add_reasons([Reason::new(Code::NoLeader, Severity::Critical, "mdm".to_owned(), cause.to_owned())]);
        }
    }
}

impl ClusterMember {
    /// Returns the role for people. The API calls a spare a learner, so that older programs count no vote for it.
    pub fn role_label(&self) -> &str {
        if self.spare { "spare" } else { &self.role }
    }
}
