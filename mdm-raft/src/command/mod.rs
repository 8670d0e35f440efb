//! What the log orders ([`Command`]) and what applying it answers ([`Outcome`]), as `proto/command.proto` defines them.
//!
//! They are protobuf because they are persisted and read by later versions; what they mean is decided only in
//! `state::apply`. Made by the API services (with a session) and by the leader itself (without).

mod references;
pub mod releases;

use std::fmt;

use pflex_proto::ids::{ClientId, ClientSequence, Revision};

pub use crate::pb::pflex::mdm::log::v1 as proto;
pub use proto::{Command, ErrorCode, Outcome, command::Body, outcome::Result as Answer};
pub use references::PROPERTIES_VERSION;

/// The newest command version this binary applies.
pub const COMMAND_VERSION: u32 = 9;
/// From which version on volumes may have several layers.
pub const LAYERS_VERSION: u32 = 7;
/// From which version on users can ask for snapshots, restores and shrinking.
pub const SNAPSHOTS_VERSION: u32 = 8;
/// From which version on a restored cluster adopts the catalogs of its servers.
pub const CATALOG_VERSION: u32 = 9;
/// From which version on schedules have calendars, and deleted volumes can return under their names.
const CALENDAR_VERSION: u32 = 9;
/// What binaries apply that do not say which version they know.
pub const FIRST_VERSION: u32 = 2;

impl Body {
    /// Begins a leadership with a mark that no other has.
    pub fn begin_leadership() -> Self {
        let mark = rand::random_range(1..=u64::MAX);
        Self::BeginLeadership(proto::BeginLeadership { mark, since_last_command: true })
    }

    /// From which version on it is there. No command is of a newer version than its body needs: members of an older build
    /// stop at what they do not know.
    pub fn since(&self) -> u32 {
        match self {
            Self::ReportCatalog(_) => CATALOG_VERSION,
            Self::RewrapKeys(_) => 9,
            Self::UndeleteVolume(_) => CALENDAR_VERSION,
            Self::SetPolicy(set) if set.calendar.is_some() || set.remove_calendar => CALENDAR_VERSION,
            Self::MapVolumeIf(_) | Self::SetAccessLimit(_) | Self::SetLabels(_) => PROPERTIES_VERSION,
            _ if self.refers_by_id() => PROPERTIES_VERSION,
            Self::ChangeSettings(change) if change.entries.iter().any(|entry| entry.key == "password.min_length") => 8,
            Self::RefuseDevice(_) | Self::ResetDevice(_) => 3,
            Self::SdsLost(lost) if lost.announced => 4,
            Self::OpenClientSession(open) if open.user_id != 0 => 5,
            Self::CreateVolume(create) if !create.wrapped_key.is_empty() => 5,
            Self::CreateUser(_)
            | Self::ChangeUser(_)
            | Self::DeleteUser(_)
            | Self::OpenLogin(_)
            | Self::RefreshLogin(_)
            | Self::EndLogins(_)
            | Self::CreateKey(_)
            | Self::DeleteKey(_)
            | Self::CreateLoginCode(_)
            | Self::CloseAccess(_)
            | Self::NoteRefusals(_) => 5,
            Self::BootstrapCluster(bootstrap) if bootstrap.founding.is_some() => 6,
            Self::CreateJoinToken(proto::CreateJoinToken { part, .. }) | Self::Join(proto::Join { part, .. })
                if *part == proto::Part::Mgmt as i32 =>
            {
                8
            }
            Self::MakeAuthority(_)
            | Self::DropAuthority(_)
            | Self::CreateJoinToken(_)
            | Self::DeleteJoinToken(_)
            | Self::Join(_) => 6,
            Self::BeginMove(_) | Self::AdvanceMove(_) | Self::AbandonMove(_) | Self::NoteLayerSupport(_) => {
                SNAPSHOTS_VERSION
            }
            Self::BeginCut(begin) if begin.options.is_some() => SNAPSHOTS_VERSION,
            Self::SetPolicy(_) | Self::DeleteSnapshots(_) | Self::SetCopies(_) => SNAPSHOTS_VERSION,
            Self::BeginCut(_)
            | Self::RetryCut(_)
            | Self::EndCut(_)
            | Self::AbandonCut(_)
            | Self::CloneSnapshot(_)
            | Self::ThawSnapshot(_)
            | Self::ProtectSnapshot(_)
            | Self::DeletePolicy(_)
            | Self::FollowPolicy(_)
            | Self::RunTick(_) => LAYERS_VERSION,
            Self::ReportGroups(report) if !report.trees.is_empty() => SNAPSHOTS_VERSION,
            // An older member would forget it, and later judge the first snapshot otherwise than the others.
            Self::RegisterComponent(register) if register.follows_layers => LAYERS_VERSION,
            _older => FIRST_VERSION,
        }
    }
}

/// Which exactly-once session and request a command belongs to (S17).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The session.
    pub client: ClientId,
    /// The request in it.
    pub sequence: ClientSequence,
    /// Every sequence below was answered.
    pub low_water: ClientSequence,
}

impl Command {
    /// A command of no session: idempotent, or guarded by a compare-and-set.
    pub fn internal(wall_time_ms: u64, body: Body) -> Self {
        Self { version: body.since(), wall_time_ms, body: Some(body), ..Self::default() }
    }

    /// A command executed once however often it is sent.
    pub fn once(request: Request, wall_time_ms: u64, body: Body) -> Self {
        Self {
            version: body.since(),
            client_id: request.client.get(),
            client_sequence: request.sequence.get(),
            low_water: request.low_water.get(),
            wall_time_ms,
            body: Some(body),
        }
    }
}

impl Outcome {
    /// What a command did.
    pub fn of(revision: Revision, answer: Answer) -> Self {
        Self { revision: revision.get(), result: Some(answer) }
    }

    /// The error, when the command was refused.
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

/// The secret is in the log, never in a message to a person (I7).
impl fmt::Debug for proto::BootstrapCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BootstrapCluster").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for proto::RotateSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RotateSecret { .. }")
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for proto::Founding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Founding").field("user", &self.user).finish_non_exhaustive()
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for proto::MakeAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MakeAuthority").field("generation", &self.generation).finish_non_exhaustive()
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for crate::pb::pflex::mdm::rows::v1::AuthorityKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorityKey { .. }")
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for proto::CreateUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreateUser").field("name", &self.name).finish_non_exhaustive()
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for proto::ChangeUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeUser").field("name", &self.name).finish_non_exhaustive()
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for crate::pb::pflex::mdm::rows::v1::Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password { .. }")
    }
}

/// See [`proto::BootstrapCluster`].
impl fmt::Debug for crate::pb::pflex::mdm::rows::v1::Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret { .. }")
    }
}
