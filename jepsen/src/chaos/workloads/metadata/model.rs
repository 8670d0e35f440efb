//! The sequential specification of volume metadata: the one reply that each request gets in each state.

use std::collections::BTreeMap;

use serde::Serialize;

pub(super) const NOT_FOUND: &str = "not-found";
pub(super) const ALREADY_EXISTS: &str = "already-exists";
pub(super) const IN_USE: &str = "in-use";
pub(super) const PRECONDITION: &str = "precondition";
pub(super) const NO_CAPACITY: &str = "no-capacity";

/// A request of the workload. The journal shows only the arguments, beside [`Request::operation`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Request {
    Create {
        name: &'static str,
        size: u64,
    },
    Rename {
        name: &'static str,
        new_name: &'static str,
    },
    Resize {
        name: &'static str,
        size: u64,
    },
    Label {
        name: &'static str,
        value: u64,
    },
    /// Maps the volume, unless it is mapped to another client.
    Map {
        name: &'static str,
        client: &'static str,
    },
    Unmap {
        name: &'static str,
        client: &'static str,
    },
    Delete {
        name: &'static str,
    },
    ListVolumes,
    ListLabels,
}

/// An MDM's final answer to a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    /// The change was made to the volume with this id. The reply's other fields show a later state, and are ignored.
    Volume(u64),
    /// The change was made, and the API's reply names no volume.
    Done,
    /// Nothing was changed, for this reason.
    Rejected(String),
    /// All of the workload's volumes, by name.
    Volumes(Vec<ListedVolume>),
    /// The name and label of all that have a label, by name.
    Labels(Vec<(String, String)>),
}

/// A volume as a list shows it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub(super) struct ListedVolume {
    pub(super) name: String,
    pub(super) id: u64,
    pub(super) size: u64,
    pub(super) clients: Vec<String>,
}

/// The workload's volumes.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub(super) struct State {
    volumes: BTreeMap<&'static str, Volume>,
    /// The newest volume's id. Ids only grow; other workloads' volumes leave gaps.
    last_id: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Volume {
    id: u64,
    size: u64,
    client: Option<&'static str>,
    /// The client that was unmapped last, while no other is mapped.
    former_client: Option<&'static str>,
    label: Option<u64>,
}

impl Request {
    /// Returns the operation's name in the journal.
    pub(super) fn operation(self) -> &'static str {
        match self {
            Self::Create { .. } => "create",
            Self::Rename { .. } => "rename",
            Self::Resize { .. } => "resize",
            Self::Label { .. } => "label",
            Self::Map { .. } => "map",
            Self::Unmap { .. } => "unmap",
            Self::Delete { .. } => "delete",
            Self::ListVolumes => "list-volumes",
            Self::ListLabels => "list-labels",
        }
    }

    /// Whether this change, if concurrent, can make the request `map` miss the wait for a former client's fence.
    pub(super) fn can_overtake(self, map: Self) -> bool {
        let Self::Map { name: mapped, client: newcomer } = map else { return false };
        matches!(self, Self::Unmap { name, client } if name == mapped && client != newcomer)
            || matches!(self, Self::Rename { name, new_name } if new_name == mapped && name != mapped)
    }
}

impl Reply {
    /// Whether the request was a change that succeeded. Any other leaves the state as it is.
    pub(super) fn is_change(&self) -> bool {
        matches!(self, Self::Volume(_) | Self::Done)
    }
}

impl State {
    /// Returns the state after `request`, or `None` if the request cannot get `reply` in this state.
    pub(super) fn step(&self, request: Request, reply: &Reply) -> Option<Self> {
        // The pool's capacity depends on the other workloads and on the faults, so it is not modelled.
        let needs_capacity = matches!(request, Request::Create { .. } | Request::Resize { .. });
        if needs_capacity && matches!(reply, Reply::Rejected(reason) if reason == NO_CAPACITY) {
            return Some(self.clone());
        }
        let new_id = if let Reply::Volume(id) = reply { *id } else { 0 };
        let mut next = self.clone();
        let expected = next.execute(request, new_id.max(self.last_id + 1));
        (expected.unwrap_or_else(|reason| Reply::Rejected(reason.to_owned())) == *reply).then_some(next)
    }

    /// Whether `reply` refuses a mapping of a volume that another client has lost, and may not be fenced from yet.
    pub(super) fn is_refused_for_fence(&self, request: Request, reply: &Reply) -> bool {
        let (Request::Map { name, client }, Reply::Rejected(reason)) = (request, reply) else { return false };
        let former = self.volumes.get(name).and_then(|volume| volume.former_client);
        reason == IN_USE && former.is_some_and(|former| former != client)
    }

    /// Executes a request, or rejects it without any change. A new volume gets the id `new_id`.
    pub(super) fn execute(&mut self, request: Request, new_id: u64) -> Result<Reply, &'static str> {
        match request {
            Request::Create { name, size } => {
                require(!self.volumes.contains_key(name), ALREADY_EXISTS)?;
                self.volumes.insert(name, Volume { id: new_id, size, client: None, former_client: None, label: None });
                self.last_id = new_id;
                Ok(Reply::Volume(new_id))
            }
            Request::Rename { name, new_name } => {
                let volume = *self.find(name)?;
                require(name == new_name || !self.volumes.contains_key(new_name), ALREADY_EXISTS)?;
                self.volumes.remove(name);
                self.volumes.insert(new_name, volume);
                Ok(Reply::Volume(volume.id))
            }
            Request::Resize { name, size } => {
                let volume = self.find(name)?;
                require(size >= volume.size, PRECONDITION)?;
                volume.size = size;
                Ok(Reply::Volume(volume.id))
            }
            Request::Label { name, value } => {
                self.find(name)?.label = Some(value);
                Ok(Reply::Done)
            }
            Request::Map { name, client } => {
                let volume = self.find(name)?;
                require(volume.client.is_none_or(|holder| holder == client), IN_USE)?;
                volume.client = Some(client);
                volume.former_client = None;
                Ok(Reply::Volume(volume.id))
            }
            Request::Unmap { name, client } => {
                let volume = self.find(name)?;
                require(volume.client == Some(client), NOT_FOUND)?;
                volume.former_client = volume.client.take();
                Ok(Reply::Volume(volume.id))
            }
            Request::Delete { name } => {
                require(self.find(name)?.client.is_none(), IN_USE)?;
                self.volumes.remove(name);
                Ok(Reply::Done)
            }
            Request::ListVolumes => {
                let listed = self.volumes.iter().map(|(&name, &Volume { id, size, client, .. })| ListedVolume {
                    name: name.to_owned(),
                    id,
                    size,
                    clients: client.into_iter().map(str::to_owned).collect(),
                });
                Ok(Reply::Volumes(listed.collect()))
            }
            Request::ListLabels => {
                let labels =
                    self.volumes.iter().filter_map(|(&name, volume)| Some((name.into(), volume.label?.to_string())));
                Ok(Reply::Labels(labels.collect()))
            }
        }
    }

    fn find(&mut self, name: &str) -> Result<&mut Volume, &'static str> {
        self.volumes.get_mut(name).ok_or(NOT_FOUND)
    }
}

fn require(condition: bool, reason: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(reason) }
}
