//! What a process knows about its link to one peer.

use std::time::Duration;

use pflex_proto::{
    ids::{MdmId, SdcId, SdsId},
    pb::{self, ComponentKind},
};

/// The most links that the leader takes from one process: its probed peers, and the MDMs that it cannot reach.
pub const MAX_REPORTS: usize = 40;

/// A process at one end of a link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[allow(missing_docs, reason = "the names say it")]
pub enum LinkEnd {
    Client(SdcId),
    Server(SdsId),
    Mdm(MdmId),
}

/// The condition of a link, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum State {
    /// The link works.
    Good,
    /// Probes are lost again and again.
    Lossy,
    /// Small packets pass, and full-sized ones do not.
    DropsLarge,
    /// No probe is answered.
    Down,
}

/// The result of the recent probes of one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// The probed process.
    pub peer: LinkEnd,
    /// The verdict.
    pub state: State,
    /// How long the link has been in a bad state.
    pub age: Duration,
    /// How long ago the last probe with a result was sent.
    pub idle: Duration,
    /// A probe was lost lately, so that a verdict may follow.
    pub is_troubled: bool,
    /// The number of recent probes.
    pub probes: u32,
    /// How many of them were not answered.
    pub lost: u32,
    /// The median round-trip time of the others.
    pub rtt: Option<Duration>,
}

impl Report {
    /// Returns the share of the probes that were lost, from 0 to 1.
    pub fn loss(&self) -> f64 {
        f64::from(self.lost) / f64::from(self.probes.max(1))
    }

    /// Whether the link has a fault, or may be about to get one.
    pub fn is_bad(&self) -> bool {
        self.is_troubled || self.state != State::Good
    }

    /// Validates a received report. Returns `None` for a peer or a state that this release does not know.
    pub fn from_message(message: &pb::LinkReport) -> Option<Self> {
        let peer = match message.kind() {
            ComponentKind::Sds => LinkEnd::Server(SdsId(message.id.try_into().ok()?)),
            ComponentKind::Mdm => LinkEnd::Mdm(MdmId(message.id)),
            ComponentKind::Sdc | ComponentKind::Mgmt | ComponentKind::Unspecified => return None,
        };
        Some(Self {
            peer,
            state: pb::LinkState::try_from(message.state).ok()?.into(),
            age: Duration::from_millis(message.for_ms),
            idle: Duration::from_millis(message.idle_ms),
            is_troubled: message.troubled,
            probes: message.probes,
            lost: message.lost.min(message.probes),
            rtt: message.rtt_us.map(|us| Duration::from_micros(us.into())),
        })
    }

    /// Returns the report as it is sent to the leader.
    pub fn to_message(&self) -> pb::LinkReport {
        let (kind, id) = match self.peer {
            LinkEnd::Client(id) => (ComponentKind::Sdc, id.get().into()),
            LinkEnd::Server(id) => (ComponentKind::Sds, id.get().into()),
            LinkEnd::Mdm(id) => (ComponentKind::Mdm, id.get()),
        };
        pb::LinkReport {
            kind: kind.into(),
            id,
            address: String::new(),
            state: pb::LinkState::from(self.state).into(),
            for_ms: self.age.as_millis() as u64,
            idle_ms: self.idle.as_millis() as u64,
            troubled: self.is_troubled,
            probes: self.probes,
            lost: self.lost,
            rtt_us: self.rtt.map(|rtt| rtt.as_micros().try_into().unwrap_or(u32::MAX)),
        }
    }
}

impl From<pb::LinkState> for State {
    fn from(state: pb::LinkState) -> Self {
        match state {
            pb::LinkState::Ok => Self::Good,
            pb::LinkState::Lossy => Self::Lossy,
            pb::LinkState::DropsLarge => Self::DropsLarge,
            pb::LinkState::Down => Self::Down,
        }
    }
}

impl From<State> for pb::LinkState {
    fn from(state: State) -> Self {
        match state {
            State::Good => Self::Ok,
            State::Lossy => Self::Lossy,
            State::DropsLarge => Self::DropsLarge,
            State::Down => Self::Down,
        }
    }
}
