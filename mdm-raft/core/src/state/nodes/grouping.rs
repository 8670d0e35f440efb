//! Decides which daemons share a machine.
//!
//! A daemon stays on its node until something shows that it has moved. So a node survives a change of its address or of
//! its host name, and a new machine at the address of a dead one is another node.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::NodeId;

use super::Daemon;
use crate::state::model::{Kind, Registration};

/// A daemon, and where it was last seen.
pub(super) struct Sighting<'a> {
    pub(super) daemon: Daemon,
    /// Without a port; `None` for the loopback.
    pub(super) address: Option<&'a str>,
    pub(super) registration: &'a Registration,
    /// The node that it is recorded on.
    pub(super) node: Option<NodeId>,
}

/// The daemons of one machine. The first one says where that is.
pub(super) struct Group<'a> {
    pub(super) id: Option<NodeId>,
    pub(super) members: Vec<Sighting<'a>>,
}

/// An address, or else the host name of daemons on the loopback.
type Place<'a> = (&'a str, &'a str);

/// Groups the daemons. If a node falls apart, its id stays with its first daemon: a server, whose disks have the id.
pub(super) fn group(mut sightings: Vec<Sighting<'_>>) -> Vec<Group<'_>> {
    place_loopback_daemons(&mut sightings);
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut by_place: BTreeMap<Place<'_>, Vec<usize>> = BTreeMap::new();
    for sighting in sightings {
        let here = || by_place.get(&sighting.place()).into_iter().flatten().copied();
        let running = here().find(|at| groups[*at].runs_at(sighting.place()));
        let newcomer = || here().find(|at| !groups[*at].first().has_other_host_name(&sighting)).or(running);
        let found = match sighting.node.map(|id| by_node.get(&id).copied()) {
            _ if sighting.daemon.is_active && running.is_some() => running,
            Some(Some(own)) if !sighting.has_left(groups[own].first()) => Some(own),
            Some(None) => None,
            Some(Some(_)) | None => newcomer(),
        };
        let at = found.unwrap_or(groups.len());
        if found.is_none() {
            groups.push(Group { id: None, members: Vec::new() });
            by_place.entry(sighting.place()).or_default().push(at);
        }
        if let Some(id) = sighting.node {
            by_node.entry(id).or_insert(at);
        }
        groups[at].members.push(sighting);
    }
    let mut taken = BTreeSet::new();
    for group in &mut groups {
        group.id = group.members.iter().filter_map(|member| member.node).find(|id| taken.insert(*id));
    }
    groups.sort_by_key(|group| group.first().place());
    groups
}

/// A console or a client may listen on the loopback only. Its host name places it, unless nodes share that.
fn place_loopback_daemons(sightings: &mut [Sighting<'_>]) {
    let mut by_host_name: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for sighting in sightings.iter().filter(|it| it.address.is_some()) {
        let known = by_host_name.entry(sighting.host_name()).or_insert(sighting.address);
        *known = known.filter(|known| Some(*known) == sighting.address);
    }
    for sighting in sightings.iter_mut().filter(|it| it.address.is_none()) {
        sighting.address = by_host_name.get(sighting.host_name()).copied().flatten();
    }
}

impl<'a> Group<'a> {
    /// Returns its address, which is empty for the loopback.
    pub(super) fn address(&self) -> &'a str {
        self.first().place().0
    }

    fn first(&self) -> &Sighting<'a> {
        &self.members[0]
    }

    fn runs_at(&self, place: Place<'_>) -> bool {
        self.members.iter().any(|member| member.daemon.is_active && member.place() == place)
    }
}

impl<'a> Sighting<'a> {
    fn host_name(&self) -> &'a str {
        &self.registration.host_name
    }

    fn place(&self) -> Place<'a> {
        self.address.map_or(("", self.host_name()), |address| (address, ""))
    }

    /// An MDM that has not registered yet has no host name.
    fn has_other_host_name(&self, other: &Self) -> bool {
        !self.host_name().is_empty() && !other.host_name().is_empty() && self.host_name() != other.host_name()
    }

    /// Returns whether this daemon is no longer on the machine of `first`, with which it was recorded.
    fn has_left(&self, first: &Self) -> bool {
        // A client or a console counts as active for a while after it has stopped.
        let runs = |it: &Self| it.daemon.is_active && matches!(it.daemon.kind, Kind::Sds | Kind::Mdm);
        // Only its host name has placed a daemon on the loopback, so it leaves once other nodes share that.
        let is_elsewhere = self.address.is_none() || self.has_other_host_name(first) || (runs(self) && runs(first));
        self.place() != first.place() && is_elsewhere
    }
}
