//! The table of actions that users can perform through the console, such as creating a volume.

use pflex_proto::pb::UserRole::{self, Admin, Operator};

use crate::web::lists::List;

/// Identifies an action that a user can perform through the console.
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
    CancelServerDrain,
    DrainDevice,
    CancelDeviceDrain,
    ApproveClient,
    DisapproveClient,
    TransferLeadership,
    Acknowledge,
    Snapshots(SnapshotVerb),
    Schedules(ScheduleVerb),
    Notifications(NotificationVerb),
    Accounts(AccountVerb),
}

/// The web console's actions on snapshots and clones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SnapshotVerb {
    Take,
    Clone,
    Restore,
    Delete,
}

/// The web console's actions on snapshot schedules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScheduleVerb {
    Create,
    Change,
    Assign,
    Unassign,
    Delete,
}

/// The web console's actions on the channels that deliver alerts: webhook and e-mail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NotificationVerb {
    SetWebhook,
    TestWebhook,
    SetEmail,
    TestEmail,
}

/// The web console's actions on users and API keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AccountVerb {
    CreateUser,
    SetPassword,
    SetRole,
    DisableUser,
    EnableUser,
    DeleteUser,
    CreateKey,
    DeleteKey,
}

/// Where in the console an action's form is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FormLocation {
    /// The action's form is shown on the console page with this list of objects, above the list.
    List(List),
    /// The form is shown on an object's detail page; the action's first field is that object's name.
    Object(List),
    /// The action's form is shown in the console beside each open alert.
    Alert,
}

/// The input type of a field in an action's form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FieldKind {
    /// A hidden form field with the name of the object whose page shows the form.
    Object,
    /// A form field in which the user retypes the object's name to confirm a destructive action.
    ConfirmName,
    Text,
    /// A text field in a console form that may be left empty.
    Optional,
    /// A required password field in a console form, which is masked and not autofilled by the browser.
    Password,
    /// A password field in a console form that may be left empty.
    Secret,
    /// A console form field for a size with a unit, like `10GiB`.
    Size,
    Number,
    Pool,
    Client,
    /// A choice among the snapshots of the volume whose page shows the form. The form is omitted if there are none.
    Snapshot,
    /// A drop-down list in a console form; each choice is a submitted value and its label.
    Choice(&'static [(&'static str, &'static str)]),
}

/// One input field of a console action, in its form and its JSON body.
#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) kind: FieldKind,
    /// If set, omitting this field of a console action, or leaving it empty, keeps the current setting.
    pub(crate) is_optional: bool,
}

const fn field(name: &'static str, label: &'static str, kind: FieldKind) -> Field {
    Field { name, label, kind, is_optional: false }
}

const fn optional(name: &'static str, label: &'static str, kind: FieldKind) -> Field {
    Field { name, label, kind, is_optional: true }
}

/// A console action's route, description, required role and fields.
#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) verb: Verb,
    /// The action's URL path, under `/do/` for forms and under `/api/v1/` for API clients.
    pub(crate) path: &'static str,
    pub(crate) title: &'static str,
    /// Describes the console action's effect to the user.
    pub(crate) description: &'static str,
    pub(crate) role: UserRole,
    pub(crate) location: FormLocation,
    pub(crate) fields: &'static [Field],
}

const VOLUME: Field = field("volume", "Volume", FieldKind::Object);
const SNAPSHOT: Field = field("snapshot", "Snapshot", FieldKind::Snapshot);
const CONFIRM_VOLUME: Field = field("again", "Type the name of the volume", FieldKind::ConfirmName);
const SCHEDULE: Field = field("schedule", "Schedule", FieldKind::Object);
const EVERY: &str = "Interval, like 15m, 1h or 1d";
const KEEP: &str = "Snapshots to keep of each level, like 24,7,4";
const AT: Field = field("at", "Time of day, like 02:30, or any", FieldKind::Optional);
const ON: Field = field("on", "Only on these weekdays, like sun or mon-fri", FieldKind::Optional);
const TIME_ZONE: Field = field("time_zone", "Time zone, like Europe/Berlin", FieldKind::Optional);
const CLIENT: Field = field("client", "Client", FieldKind::Client);
const POOL: Field = field("pool", "Pool", FieldKind::Object);
const SERVER: Field = field("server", "Server", FieldKind::Object);
const DEVICE: Field = field("device", "Device", FieldKind::Object);
const PAGE_CLIENT: Field = field("client", "Client", FieldKind::Object);
const ACCESS: FieldKind = FieldKind::Choice(&[
    ("default", "unchanged; read-write for a new mapping"),
    ("read-write", "read-write"),
    ("read-only", "read-only"),
]);
const IOPS: Field = optional("iops", "Requests per second", FieldKind::Number);
const BANDWIDTH: Field = optional("bandwidth", "Bytes per second, like 100MB/s", FieldKind::Size);
const EXCLUSIVE: FieldKind = FieldKind::Choice(&[("no", "map it anyway"), ("yes", "refuse")]);
const USER: Field = field("name", "Name", FieldKind::Text);
const PASSWORD: Field = field("password", "New password", FieldKind::Password);
const ROLE: Field = field(
    "role",
    "Role",
    FieldKind::Choice(&[
        ("monitor", "monitor: read-only access"),
        ("operator", "operator: manages storage"),
        ("admin", "admin: everything"),
    ]),
);
const ENCRYPTION: FieldKind = FieldKind::Choice(&[
    ("starttls", "STARTTLS, port 587"),
    ("tls", "TLS, port 465"),
    ("none", "none, for a mail server on this host"),
]);
const MOVES: FieldKind =
    FieldKind::Choice(&[("no", "keep its replicas in place"), ("yes", "move its replicas to other servers first")]);

macro_rules! actions {
    ($($verb:ident $(($which:expr))? $path:literal $role:ident $location:expr,
        $title:literal, $description:literal, [$($field:expr),*];)*) => {
        /// All console actions, in display order.
        pub(crate) const ACTIONS: &[Action] = &[$(Action {
            verb: Verb::$verb $(($which))?, path: $path, title: $title, description: $description,
            role: $role, location: $location, fields: &[$($field),*],
        }),*];
    };
}

actions! {
    CreateVolume "volumes/create" Operator FormLocation::List(List::Volumes), "Create a volume",
        "Volumes are thin provisioned: they use space only as they are written.",
        [field("name", "Name", FieldKind::Text), field("pool", "Pool", FieldKind::Pool), field("size", "Size, like 10GiB", FieldKind::Size)];
    MapVolume "volumes/map" Operator FormLocation::Object(List::Volumes), "Map to a client",
        "The client serves the volume over NBD, and its host can attach it. An empty limit is left unchanged; 0 is unlimited.",
        [VOLUME, CLIENT, field("access", "Access", ACCESS), IOPS, BANDWIDTH, optional("exclusive", "If mapped to another client", EXCLUSIVE)];
    UnmapVolume "volumes/unmap" Operator FormLocation::Object(List::Volumes), "Unmap from a client",
        "Applications that use the volume on that client get IO errors.", [VOLUME, CLIENT];
    LimitMapping "volumes/limit" Operator FormLocation::Object(List::Volumes), "Limit a client",
        "Requests above the limits are delayed. An empty limit is left unchanged; 0 is unlimited.",
        [VOLUME, CLIENT, IOPS, BANDWIDTH];
    ResizeVolume "volumes/resize" Operator FormLocation::Object(List::Volumes), "Resize",
        "Grows the volume, also while it is in use; attached devices follow. To shrink it, use the command line.", [VOLUME, field("size", "New size, like 20GiB or +5G", FieldKind::Size)];
    Snapshots(SnapshotVerb::Take) "volumes/snapshot" Operator FormLocation::Object(List::Volumes), "Take a snapshot",
        "Preserves the volume's current content, and uses space only as the volume changes.",
        [VOLUME, field("name", "Name of the snapshot", FieldKind::Text)];
    Snapshots(SnapshotVerb::Clone) "volumes/clone" Operator FormLocation::Object(List::Volumes), "Clone",
        "A new volume with the same content, writable at once. To clone a snapshot, open its page.",
        [VOLUME, field("name", "Name of the new volume", FieldKind::Text)];
    Snapshots(SnapshotVerb::Restore) "volumes/restore" Operator FormLocation::Object(List::Volumes), "Restore a snapshot",
        "Rolls the volume back. Its current content is kept as a safety snapshot. Unmap the volume first.",
        [VOLUME, SNAPSHOT, CONFIRM_VOLUME];
    Snapshots(SnapshotVerb::Delete) "volumes/delete-snapshot" Operator FormLocation::Object(List::Volumes), "Delete a snapshot",
        "The volume and its other snapshots are unaffected. Space is reclaimed in the background.",
        [VOLUME, SNAPSHOT, CONFIRM_VOLUME];
    DeleteVolume "volumes/delete" Operator FormLocation::Object(List::Volumes), "Delete",
        "Permanently deletes the volume's data. Its snapshots are kept.", [VOLUME, field("again", "Type its name", FieldKind::ConfirmName)];
    UndeleteVolume "volumes/undelete" Operator FormLocation::List(List::Volumes), "Restore a deleted volume",
        "Recreates the volume under its old name from one of its snapshots.", [field("snapshot", "Snapshot, like db@monday", FieldKind::Text)];
    Schedules(ScheduleVerb::Create) "schedules/create" Operator FormLocation::List(List::Schedules), "Create a schedule",
        "Takes snapshots of its volumes and deletes old ones. Without a time zone, times are UTC.",
        [field("schedule", "Name", FieldKind::Text), field("every", EVERY, FieldKind::Text), field("keep", KEEP, FieldKind::Text), AT, ON, TIME_ZONE];
    Schedules(ScheduleVerb::Change) "schedules/change" Operator FormLocation::Object(List::Schedules), "Change",
        "Empty fields are left unchanged. A change that deletes snapshots lists them and must be confirmed.",
        [SCHEDULE, field("every", EVERY, FieldKind::Optional), field("keep", KEEP, FieldKind::Optional), AT, ON, TIME_ZONE,
         field("again", "To confirm deleting snapshots, type the schedule's name", FieldKind::Optional)];
    Schedules(ScheduleVerb::Assign) "schedules/assign" Operator FormLocation::Object(List::Schedules), "Add a volume",
        "The volume leaves any other schedule.", [SCHEDULE, field("volume", "Volume", FieldKind::Text)];
    Schedules(ScheduleVerb::Unassign) "schedules/unassign" Operator FormLocation::Object(List::Schedules), "Remove a volume",
        "Its snapshots are kept.", [SCHEDULE, field("volume", "Volume", FieldKind::Text)];
    Schedules(ScheduleVerb::Delete) "schedules/delete" Operator FormLocation::Object(List::Schedules), "Delete",
        "No more snapshots are taken. Existing snapshots are kept.", [SCHEDULE, field("again", "Type its name", FieldKind::ConfirmName)];
    Rebalance "pools/rebalance" Operator FormLocation::Object(List::Pools), "Rebalance",
        "Moves replicas until they are spread evenly over the devices.", [POOL];
    Scrub "pools/scrub" Operator FormLocation::Object(List::Pools), "Scrub",
        "Reads and compares all replicas.", [POOL];
    PauseRebuild "pools/pause-rebuild" Operator FormLocation::Object(List::Pools), "Pause rebuilds",
        "Degraded placement groups stay degraded until you resume.", [POOL];
    ResumeRebuild "pools/resume-rebuild" Operator FormLocation::Object(List::Pools), "Resume rebuilds",
        "Missing replicas are rebuilt again.", [POOL];
    EnterMaintenance "servers/enter-maintenance" Operator FormLocation::Object(List::Servers), "Enter maintenance",
        "A server in maintenance can be stopped without raising an alert.", [SERVER, field("protected", "During maintenance", MOVES)];
    ExitMaintenance "servers/exit-maintenance" Operator FormLocation::Object(List::Servers), "Leave maintenance",
        "The server returns to service and resyncs the writes that it missed.", [SERVER];
    DrainServer "servers/drain" Operator FormLocation::Object(List::Servers), "Drain",
        "Permanently moves all its replicas to other servers.", [SERVER];
    CancelServerDrain "servers/keep" Operator FormLocation::Object(List::Servers), "Stop draining",
        "Replicas that have not moved yet stay on the server.", [SERVER];
    DrainDevice "devices/drain" Operator FormLocation::Object(List::Devices), "Drain",
        "Permanently moves all its replicas to other devices.", [DEVICE];
    CancelDeviceDrain "devices/keep" Operator FormLocation::Object(List::Devices), "Stop draining",
        "Replicas that have not moved yet stay on the device.", [DEVICE];
    ApproveClient "clients/approve" Operator FormLocation::Object(List::Clients), "Approve",
        "Allows the client to use its mapped volumes.", [PAGE_CLIENT];
    DisapproveClient "clients/disapprove" Operator FormLocation::Object(List::Clients), "Revoke approval",
        "The client loses access to all volumes at once, and its applications get IO errors.", [PAGE_CLIENT];
    TransferLeadership "cluster/transfer" Operator FormLocation::List(List::Members), "Transfer leadership",
        "Makes another MDM the leader. Management requests pause briefly; IO continues.",
        [field("to", "New leader's MDM number; 0 picks the most up-to-date", FieldKind::Number)];
    Acknowledge "alerts/acknowledge" Operator FormLocation::Alert, "Acknowledge",
        "Shows others that you are handling this alert.", [field("alert", "Alert", FieldKind::Object)];
    Notifications(NotificationVerb::SetWebhook) "alerts/webhook" Admin FormLocation::List(List::Alerts), "Send alerts to a webhook",
        "Each alert is posted as JSON when it is raised and when it is resolved. An empty URL disables this.",
        [field("url", "Address, https://…", FieldKind::Optional),
         field("format", "Format: slack, google-chat, discord or json; detected from the URL if empty", FieldKind::Optional)];
    Notifications(NotificationVerb::TestWebhook) "alerts/test" Admin FormLocation::List(List::Alerts), "Test the webhook",
        "Sends a test alert and shows the response.", [];
    Notifications(NotificationVerb::SetEmail) "alerts/email" Admin FormLocation::List(List::Alerts), "Send alerts by e-mail",
        "Each alert is mailed when it is raised and when it is resolved. Clear all fields to disable this.",
        [field("server", "Mail server, HOST:PORT", FieldKind::Optional), optional("encryption", "Encryption", ENCRYPTION),
         field("from", "Sender address", FieldKind::Optional), field("to", "Recipients, separated by commas", FieldKind::Optional),
         field("user", "SMTP user name, if required", FieldKind::Optional), field("password", "SMTP password; unchanged if empty", FieldKind::Secret),
         field("ehlo_name", "EHLO name; empty uses this host's full name or its address", FieldKind::Optional)];
    Notifications(NotificationVerb::TestEmail) "alerts/test-email" Admin FormLocation::List(List::Alerts), "Test e-mail",
        "Sends a test message and shows the mail server's response.", [];
    Accounts(AccountVerb::CreateUser) "users/create" Admin FormLocation::List(List::Users), "Add a user",
        "The user logs in with this name and password.", [USER, PASSWORD, ROLE];
    Accounts(AccountVerb::SetPassword) "users/set-password" Admin FormLocation::List(List::Users), "Set a password",
        "Ends all of the user's sessions.", [USER, PASSWORD];
    Accounts(AccountVerb::SetRole) "users/set-role" Admin FormLocation::List(List::Users), "Set a role",
        "Ends all of the user's sessions.", [USER, ROLE];
    Accounts(AccountVerb::DisableUser) "users/disable" Admin FormLocation::List(List::Users), "Disable",
        "The user cannot log in, and all sessions and keys stop working.", [USER];
    Accounts(AccountVerb::EnableUser) "users/enable" Admin FormLocation::List(List::Users), "Enable",
        "The user can log in again.", [USER];
    Accounts(AccountVerb::DeleteUser) "users/delete" Admin FormLocation::List(List::Users), "Delete",
        "Deletes the user with their sessions and API keys.", [USER];
    Accounts(AccountVerb::CreateKey) "keys/create" Admin FormLocation::List(List::Keys), "Create an API key",
        "A program that sends the key has the permissions of its role. The key is shown only once.",
        [field("name", "Name", FieldKind::Text), ROLE, field("days", "Validity in days; 0 never expires", FieldKind::Number)];
    Accounts(AccountVerb::DeleteKey) "keys/delete" Admin FormLocation::List(List::Keys), "Delete a key",
        "Programs that use the key lose access at once.", [field("name", "Name", FieldKind::Text)];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_unique_and_the_object_is_the_first_field() {
        let mut paths: Vec<_> = ACTIONS.iter().map(|action| action.path).collect();
        paths.sort_unstable();
        paths.dedup();
        assert_eq!(paths.len(), ACTIONS.len());
        let on_objects: Vec<_> =
            ACTIONS.iter().filter(|action| matches!(action.location, FormLocation::Object(_))).collect();
        assert!(!on_objects.is_empty(), "no action is on an object's page");
        for action in on_objects {
            assert_eq!(action.fields[0].kind, FieldKind::Object, "{}", action.path);
        }
    }
}
