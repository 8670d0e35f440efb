//! The entries of the Raft log ([`Command`]) and the results of applying them ([`Outcome`]), as defined in
//! `proto/command.proto`.
//!
//! They are protobuf messages because they are persisted and read by later versions. Only `state::apply` defines their
//! meaning. API services create commands with a client session, and the leader creates its own without one.

pub mod compat;
pub mod releases;

use std::fmt;

use pflex_proto::ids::{ClientId, ClientSequence, Revision};

pub use crate::pb::pflex::mdm::log::v1 as proto;
use crate::{
    pb::pflex::mdm::rows::v1 as rows,
    state::limits::{MAX_PGS_PER_POOL, OLD_MAX_PGS_PER_POOL},
};
pub use proto::{Command, ErrorCode, Outcome, command::Body, outcome::Result as Answer};
use proto::{nvme_command::Action as Nvme, replication_command::Action as Replication, worker_step::Step};

/// The newest version of the Raft command set that this MDM binary can apply.
pub const COMMAND_VERSION: u32 = 12;
/// The command version that introduced volumes with several snapshot layers.
pub const LAYERS_VERSION: u32 = 7;
/// The command version that introduced user requests for snapshots, restores and shrinking.
pub const SNAPSHOTS_VERSION: u32 = 8;
/// The command version that brought ids in place of names, labels, access limits and mappings with conditions. An older
/// build would treat `id:N` as an unknown name, so ids are resolved only in commands of at least this version.
pub const PROPERTIES_VERSION: u32 = 8;
/// The command version that lets a restored cluster recover metadata from the copies (catalogs) that its servers keep.
pub const CATALOG_VERSION: u32 = 9;
/// The Raft command version that introduced calendar snapshot schedules and undeleting volumes.
const CALENDAR_VERSION: u32 = 9;
/// The Raft command version that gives volume mappings an identity.
pub const MAPPING_IDENTITY_VERSION: u32 = 9;
/// The Raft command version that introduced a pool's minimum of in-sync replicas.
pub const MIN_IN_SYNC_VERSION: u32 = 10;
/// The Raft command version that introduced the settings `slow_disk.*` and the drains that they start.
const SLOW_DISK_VERSION: u32 = 10;
/// The Raft command version that introduced spare MDMs and the settings `mdm.*`.
pub const SPARES_VERSION: u32 = 10;
/// The Raft command version that introduced attributes and recorded revocations.
pub const ATTRIBUTES_VERSION: u32 = 10;
/// The Raft command version that introduced background flattens, and clones that add no layer.
const FLATTEN_VERSION: u32 = 10;
/// The Raft command version that introduced automatic PG splits, and raised the maximum PG count.
pub const AUTOMATIC_PGS_VERSION: u32 = 10;
/// The Raft command version that introduced erasure-coded pools.
pub const ERASURE_VERSION: u32 = 10;
/// The Raft command version that introduced the networks and identifiers of NVMe hosts, and the host policy.
pub const HOST_OPTIONS_VERSION: u32 = 10;
/// The Raft command version from which the state records data losses, and the MDMs from before a restore.
pub const LOSSES_VERSION: u32 = 11;
/// The Raft command version from which coded PGs remember the holders that were replaced.
pub const FORMER_HOLDERS_VERSION: u32 = 11;
/// The Raft command version that introduced changes to whole nodes, several networks, and joins that take over a name.
pub const NODES_VERSION: u32 = 11;
/// The Raft command version that introduced the grace.
const GRACE_VERSION: u32 = 11;
/// The Raft command version that introduced projects, and limits that stay with a volume.
pub const PROJECTS_VERSION: u32 = 11;
/// The Raft command version from which the commit of a received recovery point corrects the point's time.
pub const POINT_TIME_VERSION: u32 = 11;
/// The version from which a change of the alert channels names its author.
pub const ALERT_AUTHOR_VERSION: u32 = 12;
/// The Raft command version that introduced content checks: the new block checksum, and verified replicas.
pub const CONTENT_CHECKS_VERSION: u32 = 12;
/// The Raft command version that introduced the rows of nodes, their chores, and the cluster's upgrade.
const CHORES_VERSION: u32 = 12;

/// The Raft command version assumed for an MDM that reports none.
pub const FIRST_VERSION: u32 = 2;

include!(concat!(env!("OUT_DIR"), "/first_version.rs"));

impl Body {
    /// Returns the oldest command version that supports this body. Commands carry that version, because an older member
    /// halts on a version that it does not know.
    ///
    /// That is the command's option `since`, unless it sets a field that came later. The first arm that matches wins.
    pub fn since(&self) -> u32 {
        match self {
            Self::ChangeNode(change) if change.node_id != 0 => CHORES_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|it| it.key.starts_with("maintenance.")) => {
                CHORES_VERSION
            }
            Self::MoveCopies(moves) if moves.kind() == proto::MoveKind::KeepSource => CONTENT_CHECKS_VERSION,
            Self::RecordEvent(event) if event.kind() == proto::record_event::Kind::Grace => CONTENT_CHECKS_VERSION,
            Self::ChangeUser(proto::ChangeUser { project: Some(_), .. }) => PROJECTS_VERSION,
            Self::CreateUser(proto::CreateUser { project, .. })
            | Self::CreateKey(proto::CreateKey { project, .. })
            | Self::CreateJoinToken(proto::CreateJoinToken { project, .. })
                if !project.is_empty() =>
            {
                PROJECTS_VERSION
            }
            Self::LimitMapping(limit) if limit.sdc.is_empty() => PROJECTS_VERSION,
            Self::Backup(backup) if backup.manifest_volumes().iter().any(|it| !it.project.is_empty()) => {
                PROJECTS_VERSION
            }
            Self::Replication(proto::ReplicationCommand {
                action: Some(Replication::Step(proto::WorkerStep { step: Some(Step::CommitReceive(commit)), .. })),
            }) if commit.late_ms != 0 => POINT_TIME_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key.starts_with("grace.")) => {
                GRACE_VERSION
            }
            Self::ChangeAlerts(changes) if !changes.who.is_empty() => ALERT_AUTHOR_VERSION,
            Self::Join(proto::Join { takes_over: true, .. }) => NODES_VERSION,
            Self::RegisterComponent(register) if !register.networks.is_empty() => NODES_VERSION,
            Self::RegisterComponent(proto::RegisterComponent { followed_former_mdms: true, .. })
            | Self::ReportGroups(proto::ReportGroups { followed_former_mdms: true, .. }) => LOSSES_VERSION,
            Self::MoveCopies(moves) if moves.kind() == proto::MoveKind::Return => FORMER_HOLDERS_VERSION,
            Self::CreatePool(create) if create.erasure.is_some() || create.compression != 0 => ERASURE_VERSION,
            Self::ReconfigurePgs(command) if command.proposals.iter().any(proto::Proposal::changes_holders) => {
                ERASURE_VERSION
            }
            Self::ReportGroups(report) if report.groups.iter().any(|pg| pg.erasure.is_some()) => ERASURE_VERSION,
            Self::MoveCopies(moves) if moves.kind() == proto::MoveKind::Separate => 10,
            Self::Nvme(proto::NvmeCommand { action: Some(Nvme::SetHostConnected(_) | Nvme::RetireNamespace(_)) }) => {
                ATTRIBUTES_VERSION
            }
            Self::Nvme(proto::NvmeCommand { action: Some(Nvme::SetHostNetworks(_) | Nvme::SetHostPolicy(_)) }) => {
                HOST_OPTIONS_VERSION
            }
            Self::Nvme(proto::NvmeCommand { action: Some(Nvme::CreateHost(create)) })
                if create.by_policy || create.identifiers != 0 || !create.networks.is_empty() =>
            {
                HOST_OPTIONS_VERSION
            }
            Self::EndCut(end) if end.unwritten_from_layer != 0 => FLATTEN_VERSION,
            Self::BeginMove(begin) if !begin.background_volume_ids.is_empty() => FLATTEN_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key.starts_with("flatten.")) => {
                FLATTEN_VERSION
            }
            Self::RecordMdms(record) if record.replaced != 0 => CONTENT_CHECKS_VERSION,
            Self::RecordMdms(record) if !record.spares.is_empty() => SPARES_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key.starts_with("mdm.")) => {
                SPARES_VERSION
            }
            Self::CreatePool(proto::CreatePool { automatic_pgs: true, .. })
            | Self::DoubleGroups(proto::DoubleGroups { automatic: true, .. }) => AUTOMATIC_PGS_VERSION,
            Self::CreatePool(proto::CreatePool { pg_count, .. })
            | Self::DoubleGroups(proto::DoubleGroups { pg_count, .. })
            | Self::ReportGroups(proto::ReportGroups { pg_count, .. })
                if (OLD_MAX_PGS_PER_POOL + 1..=MAX_PGS_PER_POOL).contains(pg_count) =>
            {
                AUTOMATIC_PGS_VERSION
            }
            Self::CreatePool(create) if create.min_in_sync > 1 => MIN_IN_SYNC_VERSION,
            Self::Drain(drain) if drain.slow => SLOW_DISK_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key.starts_with("slow_disk.")) => {
                SLOW_DISK_VERSION
            }
            Self::Backup(_) | Self::Replication(_) if compat::has_offsite_fields(self) => ATTRIBUTES_VERSION,
            Self::SetPolicy(set) if set.calendar.is_some() || set.remove_calendar => CALENDAR_VERSION,
            Self::MapVolume(map) if map.records_identity => MAPPING_IDENTITY_VERSION,
            Self::MapVolumeIf(map) if map.records_identity => MAPPING_IDENTITY_VERSION,
            _ if self.refers_by_id() => PROPERTIES_VERSION.max(self.first_version()),
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key == "password.min_length") => 8,
            Self::SdsLost(lost) if lost.announced => 4,
            Self::OpenClientSession(open) if open.user_id != 0 => 5,
            // Every field is named, because a new one needs an arm at the top: an older MDM would ignore it and
            // diverge.
            Self::CreateVolume(proto::CreateVolume {
                wrapped_key,
                name: _,
                pool: _,
                size_bytes: _,
                token_mode: _,
                if_not_exists: _,
            }) if !wrapped_key.is_empty() => 5,
            Self::BootstrapCluster(bootstrap) if bootstrap.founding.is_some() => 6,
            Self::CreateJoinToken(proto::CreateJoinToken { part, .. }) | Self::Join(proto::Join { part, .. })
                if *part == proto::Part::Mgmt as i32 =>
            {
                8
            }
            Self::BeginCut(begin) if begin.options.is_some() => SNAPSHOTS_VERSION,
            Self::ReportGroups(report) if !report.trees.is_empty() => SNAPSHOTS_VERSION,
            // An MDM of an older release would drop the flag for snapshot layer support, and later diverge from the
            // others on the first snapshot.
            Self::RegisterComponent(register) if register.follows_layers => LAYERS_VERSION,
            _ => self.first_version(),
        }
    }
}

impl proto::BackupCommand {
    /// Returns the volumes of the existing backup that the command is about.
    pub fn manifest_volumes(&self) -> &[proto::BackupManifestVolume] {
        use proto::backup_command::Action::{StartRestore, StartVerifyOrDelete};
        match &self.action {
            Some(
                StartRestore(proto::StartRestore { manifest: Some(manifest), .. })
                | StartVerifyOrDelete(proto::StartVerifyOrDelete { manifest: Some(manifest), .. }),
            ) => &manifest.volumes,
            _ => &[],
        }
    }
}

impl proto::Proposal {
    /// Returns whether the proposal makes holders of a coded PG complete or incomplete.
    pub fn changes_holders(&self) -> bool {
        !self.complete_holders.is_empty() || !self.incomplete_device_ids.is_empty()
    }
}

/// The client session and sequence number by which a retried Raft command is applied exactly once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The id of the caller's exactly-once session.
    pub client: ClientId,
    /// The request's sequence number within the client's exactly-once session.
    pub sequence: ClientSequence,
    /// The client has received the replies to all requests of its session with lower sequence numbers.
    pub low_water: ClientSequence,
}

impl Command {
    /// Creates a command without an exactly-once session. It must be idempotent or guarded by a compare-and-set.
    pub fn internal(wall_time_ms: u64, body: Body) -> Self {
        Self { version: body.since(), wall_time_ms, body: Some(body), ..Self::default() }
    }

    /// Creates a command that is executed exactly once, however often it is sent.
    pub fn once(request: Request, wall_time_ms: u64, body: Body) -> Self {
        Self {
            version: body.since(),
            client_id: request.client.get(),
            client_sequence: request.sequence.get(),
            low_water: request.low_water.get(),
            wall_time_ms,
            project: String::new(),
            body: Some(body),
        }
    }

    /// Confines the command to a project's objects, unless `project` is empty. Joins and logins have a proof of their
    /// own, so the credential that came with them does not matter.
    #[must_use]
    pub fn in_project(self, project: String) -> Self {
        if project.is_empty() || matches!(self.body, Some(Body::Join(_) | Body::OpenLogin(_) | Body::RefreshLogin(_))) {
            return self;
        }
        Self { version: self.version.max(PROJECTS_VERSION), project, ..self }
    }
}

impl Outcome {
    /// Creates the outcome of the Raft command that was applied at metadata revision `revision`.
    pub fn new(revision: Revision, answer: Answer) -> Self {
        Self { revision: revision.get(), result: Some(answer) }
    }

    /// Returns the error if the metadata state machine rejected the Raft command.
    pub fn error(&self) -> Option<&proto::Error> {
        match &self.result {
            Some(Answer::Error(error)) => Some(error),
            _ => None,
        }
    }
}

impl fmt::Display for proto::Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.object.is_empty() { f.write_str(&self.what) } else { write!(f, "{}: {}", self.object, self.what) }
    }
}

impl From<proto::backup_command::Action> for Body {
    fn from(action: proto::backup_command::Action) -> Self {
        Self::Backup(proto::BackupCommand { action: Some(action) })
    }
}

/// These hold secrets, keys or password hashes, which belong in the Raft log but never in diagnostics.
macro_rules! hidden_debug {
    ($($module:ident::$name:ident $(shows $field:ident)?,)*) => {$(
        impl fmt::Debug for $module::$name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($name))$(.field(stringify!($field), &self.$field))?.finish_non_exhaustive()
            }
        }
    )*};
}

hidden_debug! {
    proto::BootstrapCluster shows key_id,
    proto::ChangeUser shows name,
    proto::CreateUser shows name,
    proto::Founding shows user,
    proto::MakeAuthority shows generation,
    proto::Pairing,
    proto::RotateSecret,
    rows::AuthorityKey,
    rows::Password,
    rows::Secret,
}
