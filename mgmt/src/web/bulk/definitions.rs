//! The table of bulk actions. Each repeats one of the console's actions, whose role, checks and warnings apply.

use crate::web::{
    action::{self, Action},
    lists::List,
};

/// An action on the selected rows of a list.
pub(super) struct BulkAction {
    pub(super) list: List,
    /// The last segment of its URL.
    pub(super) verb: &'static str,
    pub(super) title: &'static str,
    pub(super) description: &'static str,
    /// The path of the action that is repeated.
    pub(super) repeats: &'static str,
    pub(super) scope: Scope,
    pub(super) inputs: &'static [Input],
}

/// How often a bulk action runs its action.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Once for each object, whose name goes into this field.
    Each(&'static str),
    /// Once for each mapping of each volume, or only for those of the chosen client.
    EachMapping,
    /// Once, with all names in this field.
    Together(&'static str),
}

/// A field of the confirmation page, which is passed to the action under the same name.
pub(super) struct Input {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) kind: InputKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InputKind {
    Text,
    Optional,
    Access,
    Client,
    /// One of the clients that the volumes are mapped to; empty stands for all.
    MappedClient,
    Schedule,
}

impl BulkAction {
    pub(super) fn action(&self) -> &'static Action {
        action::find(self.repeats).expect("a test checks that every bulk action repeats an existing action")
    }

    pub(super) fn url(&self) -> String {
        format!("/bulk{}/{}", self.list.path(), self.verb)
    }

    /// Returns a count with its noun, like `3 volumes`.
    pub(super) fn count(&self, count: usize) -> String {
        let plural = self.list.title().to_lowercase();
        format!("{count} {}", if count == 1 { plural.trim_end_matches('s') } else { &plural })
    }

    /// Returns what the user must type to confirm, if the single action asks for the object's name.
    pub(super) fn confirmation(&self, count: usize) -> Option<String> {
        let asks = self.action().fields.iter().any(|field| field.kind == action::FieldKind::ConfirmName);
        asks.then(|| format!("{} {}", self.verb, self.count(count)))
    }
}

const fn input(name: &'static str, label: &'static str, kind: InputKind) -> Input {
    Input { name, label, kind }
}

const fn label(list: List, repeats: &'static str, field: &'static str) -> BulkAction {
    const INPUTS: &[Input] = &[
        input("set", "Labels to set, like env=prod,team=db", InputKind::Optional),
        input("remove", "Keys to remove, like env,team", InputKind::Optional),
    ];
    let description = "Other labels are kept.";
    BulkAction { list, verb: "label", title: "Label", description, repeats, scope: Scope::Each(field), inputs: INPUTS }
}

/// All bulk actions, in display order.
pub(super) const BULK_ACTIONS: &[BulkAction] = &[
    BulkAction {
        list: List::Volumes,
        verb: "snapshot",
        title: "Snapshot",
        description: "Takes the snapshots as one consistent group, at the same instant: all of them, or none.",
        repeats: "volumes/snapshot-group",
        scope: Scope::Together("volumes"),
        inputs: &[
            input("name", "Name of the snapshots", InputKind::Text),
            input("protect_for", "Protect from deletion for, like 30d; this cannot be undone", InputKind::Optional),
        ],
    },
    label(List::Volumes, "volumes/label", "volume"),
    BulkAction {
        list: List::Volumes,
        verb: "map",
        title: "Map",
        description: "The client serves the volumes over NBD, and its host can attach them.",
        repeats: "volumes/map",
        scope: Scope::Each("volume"),
        inputs: &[input("client", "Client", InputKind::Client), input("access", "Access", InputKind::Access)],
    },
    BulkAction {
        list: List::Volumes,
        verb: "schedule",
        title: "Schedule",
        description: "Adds the volumes to a snapshot schedule. Each leaves any other schedule.",
        repeats: "schedules/assign",
        scope: Scope::Each("volume"),
        inputs: &[input("schedule", "Schedule", InputKind::Schedule)],
    },
    BulkAction {
        list: List::Volumes,
        verb: "unmap",
        title: "Unmap",
        description: "Applications that use the volumes through these mappings get IO errors.",
        repeats: "volumes/unmap",
        scope: Scope::EachMapping,
        inputs: &[input("client", "From", InputKind::MappedClient)],
    },
    BulkAction {
        list: List::Volumes,
        verb: "delete",
        title: "Delete",
        description: "Permanently deletes the volumes' data. Their snapshots stay and keep their space. A volume that \
                      is mapped is not deleted.",
        repeats: "volumes/delete",
        scope: Scope::Each("volume"),
        inputs: &[],
    },
    label(List::Pools, "pools/label", "pool"),
    label(List::Servers, "servers/label", "server"),
    label(List::Clients, "clients/label", "client"),
    BulkAction {
        list: List::Clients,
        verb: "approve",
        title: "Approve",
        description: "Allows the clients to use their mapped volumes.",
        repeats: "clients/approve",
        scope: Scope::Each("client"),
        inputs: &[],
    },
    BulkAction {
        list: List::Clients,
        verb: "disapprove",
        title: "Revoke approval of",
        description: "The clients lose access to all volumes at once, and their applications get IO errors.",
        repeats: "clients/disapprove",
        scope: Scope::Each("client"),
        inputs: &[],
    },
    BulkAction {
        list: List::Devices,
        verb: "keep",
        title: "Stop draining",
        description: "Replicas that have not moved yet stay on the devices.",
        repeats: "devices/keep",
        scope: Scope::Each("device"),
        inputs: &[],
    },
    BulkAction {
        list: List::Devices,
        verb: "convert",
        title: "Convert",
        description: "Moves their metadata onto the devices. This prevents a downgrade to 0.4.0 or older.",
        repeats: "devices/convert",
        scope: Scope::Each("device"),
        inputs: &[],
    },
    BulkAction {
        list: List::Devices,
        verb: "drain",
        title: "Drain",
        description: "Permanently moves all their replicas to other devices.",
        repeats: "devices/drain",
        scope: Scope::Each("device"),
        inputs: &[],
    },
    BulkAction {
        list: List::Alerts,
        verb: "acknowledge",
        title: "Acknowledge",
        description: "Shows others that you are handling these alerts.",
        repeats: "alerts/acknowledge",
        scope: Scope::Each("alert"),
        inputs: &[],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bulk_action_passes_only_fields_that_its_action_has() {
        assert!(BULK_ACTIONS.iter().any(|bulk| !bulk.inputs.is_empty()));
        for bulk in BULK_ACTIONS {
            let object = match bulk.scope {
                Scope::Each(field) | Scope::Together(field) => field,
                Scope::EachMapping => "volume",
            };
            for name in bulk.inputs.iter().map(|input| input.name).chain([object]) {
                assert!(bulk.action().fields.iter().any(|field| field.name == name), "{}: {name}", bulk.url());
            }
        }
    }

    #[test]
    fn only_deleting_needs_a_typed_confirmation() {
        let typed: Vec<_> = BULK_ACTIONS.iter().filter_map(|bulk| bulk.confirmation(3)).collect();
        assert_eq!(typed, ["delete 3 volumes"]);
    }
}
