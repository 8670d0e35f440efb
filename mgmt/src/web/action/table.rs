//! The table of actions.

use pflex_proto::pb::UserRole::{self, Admin, Operator};

use crate::web::lists::List;

/// Identifies an action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verb {
    CreateVolume,
    MapVolume,
    UnmapVolume,
    LimitMapping,
    ResizeVolume,
    DeleteVolume,
    UndeleteVolume,
    Rebalance,
    Scrub,
    PauseRebuild,
    ResumeRebuild,
    EnterMaintenance,
    ExitMaintenance,
    DrainServer,
    KeepServer,
    DrainDevice,
    KeepDevice,
    ApproveClient,
    DisapproveClient,
    TransferLead,
    Acknowledge,
    Snapshots(SnapshotVerb),
    Schedules(ScheduleVerb),
    Telling(TellingVerb),
    People(PeopleVerb),
}

/// What is done with snapshots and clones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SnapshotVerb {
    Take,
    Clone,
    Restore,
    Delete,
}

/// What is done with snapshot schedules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScheduleVerb {
    Create,
    Change,
    Assign,
    Unassign,
    Delete,
}

/// Actions on notification channels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TellingVerb {
    SetWebhook,
    TestWebhook,
    SetEmail,
    TestEmail,
}

/// Actions on users and API keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PeopleVerb {
    CreateUser,
    SetPassword,
    SetRole,
    DisableUser,
    EnableUser,
    DeleteUser,
    CreateKey,
    DeleteKey,
}

/// Where an action's form is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// Above the list.
    List(List),
    /// On the page of one object, which the first field names.
    Object(List),
    /// Beside each open alert.
    Alert,
}

/// The input type of a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The name of the page's object.
    Object,
    /// The object's name, retyped to confirm a destructive action.
    Again,
    Text,
    /// Text that may be left out.
    Optional,
    /// Not shown, and not kept by the browser.
    Password,
    /// An optional password.
    Secret,
    /// `10GiB`.
    Size,
    Number,
    Pool,
    Client,
    /// A snapshot of the page's volume. The form is omitted if there is none.
    Snapshot,
    /// Value and label.
    Choice(&'static [(&'static str, &'static str)]),
}

/// One value that an action needs.
#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) kind: Kind,
    /// If set, an absent or empty value leaves the setting unchanged.
    pub(crate) is_optional: bool,
}

const fn field(name: &'static str, label: &'static str, kind: Kind) -> Field {
    Field { name, label, kind, is_optional: false }
}

const fn optional(name: &'static str, label: &'static str, kind: Kind) -> Field {
    Field { name, label, kind, is_optional: true }
}

/// An action's route, description, required role and fields.
#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) verb: Verb,
    /// Under `/do/` for forms and `/api/v1/` for programs.
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    /// Describes the action's effect to the user.
    pub(crate) what: &'static str,
    pub(crate) role: UserRole,
    pub(crate) place: Place,
    pub(crate) fields: &'static [Field],
}

const VOLUME: Field = field("volume", "Volume", Kind::Object);
const SNAPSHOT: Field = field("snapshot", "Snapshot", Kind::Snapshot);
const VOLUME_AGAIN: Field = field("again", "Type the name of the volume", Kind::Again);
const SCHEDULE: Field = field("schedule", "Schedule", Kind::Object);
const EVERY: &str = "Interval, like 15m, 1h or 1d";
const KEEP: &str = "Snapshots to keep of each level, like 24,7,4";
const AT: Field = field("at", "Time of day, like 02:30, or any", Kind::Optional);
const ON: Field = field("on", "Only on these weekdays, like sun or mon-fri", Kind::Optional);
const TIME_ZONE: Field = field("time_zone", "Time zone, like Europe/Berlin", Kind::Optional);
const CLIENT: Field = field("client", "Client", Kind::Client);
const POOL: Field = field("pool", "Pool", Kind::Object);
const SERVER: Field = field("server", "Server", Kind::Object);
const DEVICE: Field = field("device", "Device", Kind::Object);
const THE_CLIENT: Field = field("client", "Client", Kind::Object);
const ACCESS: Kind = Kind::Choice(&[
    ("default", "as it is; read and write if it is new"),
    ("read-write", "read and write"),
    ("read-only", "read only"),
]);
const IOPS: Field = optional("iops", "Requests per second", Kind::Number);
const BANDWIDTH: Field = optional("bandwidth", "Bytes per second, like 100MB/s", Kind::Size);
const EXCLUSIVE: Kind = Kind::Choice(&[("no", "map it anyway"), ("yes", "refuse")]);
const USER: Field = field("name", "Name", Kind::Text);
const PASSWORD: Field = field("password", "New password", Kind::Password);
const ROLE: Field = field(
    "role",
    "Role",
    Kind::Choice(&[
        ("monitor", "monitor: looks"),
        ("operator", "operator: works with storage"),
        ("admin", "admin: everything"),
    ]),
);
const ENCRYPTION: Kind = Kind::Choice(&[
    ("starttls", "STARTTLS, port 587"),
    ("tls", "TLS, port 465"),
    ("none", "none, for this host's own server"),
]);
const MOVES: Kind = Kind::Choice(&[("no", "its copies stay"), ("yes", "its copies move to other servers first")]);

macro_rules! actions {
    ($($verb:ident $(($which:expr))? $path:literal $role:ident $place:expr, $title:literal, $what:literal, [$($field:expr),*];)*) => {
        /// All actions, in display order.
        pub(crate) const ACTIONS: &[Action] = &[$(Action {
            verb: Verb::$verb $(($which))?, path: $path, title: $title, what: $what, role: $role, place: $place, fields: &[$($field),*],
        }),*];
    };
}

actions! {
    CreateVolume "volumes/create" Operator Place::List(List::Volumes), "Create a volume",
        "It takes space only as it is written.",
        [field("name", "Name", Kind::Text), field("pool", "Pool", Kind::Pool), field("size", "Size, like 10GiB", Kind::Size)];
    MapVolume "volumes/map" Operator Place::Object(List::Volumes), "Map to a client",
        "The client then serves it as a block device. A limit that is left empty stays as it is; 0 is no limit.",
        [VOLUME, CLIENT, field("access", "Access", ACCESS), IOPS, BANDWIDTH, optional("exclusive", "If another client has it", EXCLUSIVE)];
    UnmapVolume "volumes/unmap" Operator Place::Object(List::Volumes), "Unmap from a client",
        "What uses it there gets errors from then on.", [VOLUME, CLIENT];
    LimitMapping "volumes/limit" Operator Place::Object(List::Volumes), "Limit a client",
        "Requests beyond the limits wait. A limit that is left empty stays as it is; 0 is no limit.",
        [VOLUME, CLIENT, IOPS, BANDWIDTH];
    ResizeVolume "volumes/resize" Operator Place::Object(List::Volumes), "Resize",
        "It grows while it is used. To shrink it, use the command line.", [VOLUME, field("size", "New size, like 20GiB or +5G", Kind::Size)];
    Snapshots(SnapshotVerb::Take) "volumes/snapshot" Operator Place::Object(List::Volumes), "Take a snapshot",
        "It keeps what the volume has now, and takes space only as the volume changes.",
        [VOLUME, field("name", "Name of the snapshot", Kind::Text)];
    Snapshots(SnapshotVerb::Clone) "volumes/clone" Operator Place::Object(List::Volumes), "Clone",
        "A new volume with the same content, writable at once. To clone a snapshot, open its page.",
        [VOLUME, field("name", "Name of the new volume", Kind::Text)];
    Snapshots(SnapshotVerb::Restore) "volumes/restore" Operator Place::Object(List::Volumes), "Restore a snapshot",
        "The volume gets its content; what it has now is kept as a safety snapshot. Unmap the volume first.",
        [VOLUME, SNAPSHOT, VOLUME_AGAIN];
    Snapshots(SnapshotVerb::Delete) "volumes/delete-snapshot" Operator Place::Object(List::Volumes), "Delete a snapshot",
        "The volume and its other snapshots stay as they are. The space returns in the background.",
        [VOLUME, SNAPSHOT, VOLUME_AGAIN];
    DeleteVolume "volumes/delete" Operator Place::Object(List::Volumes), "Delete",
        "Its data is gone, except for what its snapshots hold. They stay.", [VOLUME, field("again", "Type its name", Kind::Again)];
    UndeleteVolume "volumes/undelete" Operator Place::List(List::Volumes), "Restore a deleted volume",
        "It returns under its name, with the content of one of its snapshots.", [field("snapshot", "Snapshot, like db@monday", Kind::Text)];
    Schedules(ScheduleVerb::Create) "schedules/create" Operator Place::List(List::Schedules), "Create a schedule",
        "It takes snapshots of its volumes, and deletes the old ones. Without a time zone, times are UTC.",
        [field("schedule", "Name", Kind::Text), field("every", EVERY, Kind::Text), field("keep", KEEP, Kind::Text), AT, ON, TIME_ZONE];
    Schedules(ScheduleVerb::Change) "schedules/change" Operator Place::Object(List::Schedules), "Change",
        "What is left empty stays as it is. A change that deletes snapshots lists them, and must be confirmed.",
        [SCHEDULE, field("every", EVERY, Kind::Optional), field("keep", KEEP, Kind::Optional), AT, ON, TIME_ZONE,
         field("again", "Only to confirm that snapshots are deleted: type its name", Kind::Optional)];
    Schedules(ScheduleVerb::Assign) "schedules/assign" Operator Place::Object(List::Schedules), "Add a volume",
        "The volume leaves any other schedule.", [SCHEDULE, field("volume", "Volume", Kind::Text)];
    Schedules(ScheduleVerb::Unassign) "schedules/unassign" Operator Place::Object(List::Schedules), "Remove a volume",
        "Its snapshots stay.", [SCHEDULE, field("volume", "Volume", Kind::Text)];
    Schedules(ScheduleVerb::Delete) "schedules/delete" Operator Place::Object(List::Schedules), "Delete",
        "No more snapshots are taken. Those that exist stay.", [SCHEDULE, field("again", "Type its name", Kind::Again)];
    Rebalance "pools/rebalance" Operator Place::Object(List::Pools), "Rebalance",
        "Copies move until each device holds its share.", [POOL];
    Scrub "pools/scrub" Operator Place::Object(List::Pools), "Scrub",
        "Every copy is read and compared with the others.", [POOL];
    PauseRebuild "pools/pause-rebuild" Operator Place::Object(List::Pools), "Pause rebuilds",
        "Missing copies stay missing until you resume.", [POOL];
    ResumeRebuild "pools/resume-rebuild" Operator Place::Object(List::Pools), "Resume rebuilds",
        "Missing copies are filled again.", [POOL];
    EnterMaintenance "servers/enter-maintenance" Operator Place::Object(List::Servers), "Enter maintenance",
        "Once it is in maintenance it can be stopped without an alarm.", [SERVER, field("protected", "Meanwhile", MOVES)];
    ExitMaintenance "servers/exit-maintenance" Operator Place::Object(List::Servers), "Leave maintenance",
        "It takes part again, and gets what it missed.", [SERVER];
    DrainServer "servers/drain" Operator Place::Object(List::Servers), "Drain",
        "All its copies move to other servers, for good.", [SERVER];
    KeepServer "servers/keep" Operator Place::Object(List::Servers), "Stop draining",
        "What has not moved stays.", [SERVER];
    DrainDevice "devices/drain" Operator Place::Object(List::Devices), "Drain",
        "All its copies move to other devices, for good.", [DEVICE];
    KeepDevice "devices/keep" Operator Place::Object(List::Devices), "Stop draining",
        "What has not moved stays.", [DEVICE];
    ApproveClient "clients/approve" Operator Place::Object(List::Clients), "Approve",
        "It may use the volumes that are mapped to it.", [THE_CLIENT];
    DisapproveClient "clients/disapprove" Operator Place::Object(List::Clients), "Take the approval back",
        "It loses all volumes at once, and what uses them gets errors.", [THE_CLIENT];
    TransferLead "cluster/transfer" Operator Place::List(List::Members), "Transfer the lead",
        "Another MDM leads; changes wait for a moment, and IO does not.",
        [field("to", "To MDM number; 0 is the most up-to-date one", Kind::Number)];
    Acknowledge "alerts/acknowledge" Operator Place::Alert, "Acknowledge",
        "Others see that you look after it.", [field("alert", "Alert", Kind::Object)];
    Telling(TellingVerb::SetWebhook) "alerts/webhook" Admin Place::List(List::Alerts), "Send alerts to a webhook",
        "Each alert is posted there as JSON when it is raised and when it is resolved. Empty sends none.",
        [field("url", "Address, https://…", Kind::Optional),
         field("format", "Format: slack, google-chat, discord or json; empty chooses by the address", Kind::Optional)];
    Telling(TellingVerb::TestWebhook) "alerts/test" Admin Place::List(List::Alerts), "Test the webhook",
        "A test alert is sent now, and you see the answer.", [];
    Telling(TellingVerb::SetEmail) "alerts/email" Admin Place::List(List::Alerts), "Send alerts by e-mail",
        "Each alert is mailed when it is raised and when it is resolved. With all fields empty none is.",
        [field("server", "Mail server, HOST:PORT", Kind::Optional), optional("encryption", "Encryption", ENCRYPTION),
         field("from", "From, an address", Kind::Optional), field("to", "To, addresses with commas between them", Kind::Optional),
         field("user", "Name at the server, if it asks for one", Kind::Optional), field("password", "Password there; empty keeps the one that is set", Kind::Secret),
         field("ehlo_name", "EHLO name; empty uses this host's full name or its address", Kind::Optional)];
    Telling(TellingVerb::TestEmail) "alerts/test-email" Admin Place::List(List::Alerts), "Test e-mail",
        "A test is mailed now, and you see what the server says.", [];
    People(PeopleVerb::CreateUser) "users/create" Admin Place::List(List::Users), "Add a user",
        "Who has the name and the password can log in.", [USER, PASSWORD, ROLE];
    People(PeopleVerb::SetPassword) "users/set-password" Admin Place::List(List::Users), "Set a password",
        "All sessions of the user end.", [USER, PASSWORD];
    People(PeopleVerb::SetRole) "users/set-role" Admin Place::List(List::Users), "Set a role",
        "All sessions of the user end.", [USER, ROLE];
    People(PeopleVerb::DisableUser) "users/disable" Admin Place::List(List::Users), "Disable",
        "The user cannot log in, and all sessions and keys stop working.", [USER];
    People(PeopleVerb::EnableUser) "users/enable" Admin Place::List(List::Users), "Enable",
        "The user can log in again.", [USER];
    People(PeopleVerb::DeleteUser) "users/delete" Admin Place::List(List::Users), "Delete",
        "The user is gone, with sessions and keys.", [USER];
    People(PeopleVerb::CreateKey) "keys/create" Admin Place::List(List::Keys), "Make a key",
        "A program that sends it may do what the role may. It is shown once.",
        [field("name", "Name", Kind::Text), ROLE, field("days", "Valid for days; 0 is until it is deleted", Kind::Number)];
    People(PeopleVerb::DeleteKey) "keys/delete" Admin Place::List(List::Keys), "Delete a key",
        "What uses it is refused from then on.", [field("name", "Name", Kind::Text)];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_different_and_an_object_comes_first() {
        let mut paths: Vec<_> = ACTIONS.iter().map(|action| action.path).collect();
        paths.sort_unstable();
        paths.dedup();
        assert_eq!(paths.len(), ACTIONS.len());
        for action in ACTIONS.iter().filter(|action| matches!(action.place, Place::Object(_))) {
            assert_eq!(action.fields[0].kind, Kind::Object, "{}", action.path);
        }
    }
}
