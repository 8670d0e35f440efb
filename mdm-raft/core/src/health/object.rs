//! The objects that findings are about, and their states. Programs compare these spellings, so they are fixed.

use std::fmt;

use crate::state::model;

pflex_proto::spelled! {
    /// The kind of an object.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Noun {
        BackupSchedule = "backup schedule",
        BackupTarget = "backup target",
        /// A holder of a share, whose name begins with its kind.
        Caller = "",
        Cluster = "cluster",
        Device = "device",
        Domain = "domain",
        FaultSet = "fault-set",
        Gateway = "gateway",
        Host = "host",
        Mdm = "mdm",
        Mgmt = "mgmt",
        Node = "node",
        Peer = "peer",
        Pg = "pg",
        Pool = "pool",
        Replication = "replication",
        Schedule = "schedule",
        Sdc = "sdc",
        Sds = "sds",
        Volume = "volume",
    }
}

pflex_proto::spelled! {
    /// An object's state in `pflex why`.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum ObjectState {
        Active = "active",
        Alive = "alive",
        BeingDrained = "being drained",
        BeingRemoved = "being removed",
        ComponentActive = "ACTIVE",
        ComponentDown = "DOWN",
        ComponentStale = "STALE",
        Degraded = "degraded",
        Drained = "drained",
        Empty = "empty",
        Full = "full",
        InMaintenance = "in maintenance",
        InService = "in service",
        InUse = "in use",
        Lost = "lost",
        NearlyFull = "nearly full",
        NeverSeen = "never seen",
        NvmeHost = "NVMe host",
        Ok = "ok",
        OutOfService = "out of service",
        Paused = "paused",
        PreparingMaintenance = "being prepared for maintenance",
        Recovering = "recovering",
        Unavailable = "unavailable",
        Unknown = "unknown",
        Unplaced = "unplaced",
        Waiting = "waiting",
    }
}

/// An object, shown like `volume v1`. The cluster and the group of MDMs have no name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Object {
    pub noun: Noun,
    pub name: String,
}

impl Noun {
    pub fn named(self, name: impl fmt::Display) -> Object {
        Object { noun: self, name: name.to_string() }
    }
}

impl Object {
    pub const CLUSTER: Self = Self { noun: Noun::Cluster, name: String::new() };
    pub const MDM_GROUP: Self = Self { noun: Noun::Mdm, name: String::new() };

    /// Returns the holder of a share, such as `key dashboard`. A component's share belongs to that component.
    pub fn caller(holder: &str) -> Self {
        let named = |noun: Noun| Some(noun.named(holder.strip_prefix(noun.as_str())?.strip_prefix(' ')?));
        [Noun::Mdm, Noun::Mgmt, Noun::Sdc, Noun::Sds].into_iter().find_map(named).unwrap_or(Noun::Caller.named(holder))
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = self.noun.as_str();
        write!(f, "{noun}{}{}", if noun.is_empty() || self.name.is_empty() { "" } else { " " }, self.name)
    }
}

impl From<&Self> for Object {
    fn from(object: &Self) -> Self {
        object.clone()
    }
}

impl From<Object> for String {
    fn from(object: Object) -> Self {
        object.to_string()
    }
}

impl From<model::Kind> for Noun {
    fn from(kind: model::Kind) -> Self {
        match kind {
            model::Kind::Mdm => Self::Mdm,
            model::Kind::Sds => Self::Sds,
            model::Kind::Sdc => Self::Sdc,
            model::Kind::Mgmt => Self::Mgmt,
        }
    }
}
