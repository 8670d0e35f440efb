//! The newest position in the cluster's history that a component has seen. It is persisted, and sent with every call,
//! to detect MDM rollback.
//!
//! MDMs may restart from old files, such as a host snapshot or a restored disk. The files do not show that they are
//! old, but a component that has seen later changes can tell. A revision alone is not enough: rolled-back MDMs soon
//! reuse the same numbers. So each leader's term of office has a random mark, and a position is a revision plus the
//! mark under which it was committed.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    ids::{ClusterGeneration, Revision},
    pb,
};

/// A random number that identifies one MDM leader's term of office. 0 means unknown, and is not compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeadershipMark(pub u64);

/// The newest position in the cluster's history that a component has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryPosition {
    /// The cluster generation, which each restore from backup raises. Revisions of different generations are not
    /// comparable (safety rule S19).
    pub generation: ClusterGeneration,
    /// The newest metadata revision that the component has seen.
    pub revision: Revision,
    /// The random id of the MDM leadership that committed the revision; reveals a diverged history.
    pub leadership: LeadershipMark,
}

impl HistoryPosition {
    /// Converts the metadata history position that an MDM of this cluster generation reported.
    pub const fn from_message(generation: ClusterGeneration, point: &pb::HistoryPoint) -> Self {
        Self { generation, revision: Revision(point.revision), leadership: LeadershipMark(point.leadership) }
    }

    /// Whether this position is later than `other` in the history of the same cluster.
    pub fn is_after(&self, other: &Self) -> bool {
        (self.generation, self.revision) > (other.generation, other.revision)
    }
}

/// Formats a metadata history position for gRPC call metadata: `GENERATION.REVISION.MARK`.
impl fmt::Display for HistoryPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{:x}", self.generation, self.revision, self.leadership.0)
    }
}

/// The error for text that is not a valid history position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected GENERATION.REVISION.MARK")]
pub struct ParsePositionError;

impl FromStr for HistoryPosition {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, ParsePositionError> {
        let mut parts = text.split('.');
        let (Some(generation), Some(revision), Some(mark), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(ParsePositionError);
        };
        let number = |text: &str| text.parse().map_err(|_error| ParsePositionError);
        Ok(Self {
            generation: ClusterGeneration(number(generation)?),
            revision: Revision(number(revision)?),
            leadership: LeadershipMark(u64::from_str_radix(mark, 16).map_err(|_error| ParsePositionError)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(generation: u64, revision: u64, mark: u64) -> HistoryPosition {
        let generation = ClusterGeneration(generation);
        let revision = Revision(revision);
        HistoryPosition { generation, revision, leadership: LeadershipMark(mark) }
    }

    #[test]
    fn a_position_round_trips_and_malformed_text_is_refused() {
        let point = position(1, 60, u64::MAX);
        assert_eq!(point.to_string(), "1.60.ffffffffffffffff");
        assert_eq!(point.to_string().parse(), Ok(point));
        for bad in ["", "1", "1.2", "1.2.x", "1.2.3.4", "-1.2.3"] {
            assert_eq!(bad.parse::<HistoryPosition>(), Err(ParsePositionError), "{bad:?}");
        }
    }

    #[test]
    fn a_newer_generation_is_later_whatever_its_revision() {
        assert!(position(2, 5, 1).is_after(&position(1, 60, 1)));
        assert!(position(1, 61, 2).is_after(&position(1, 60, 1)));
        assert!(!position(1, 60, 2).is_after(&position(1, 60, 1)));
    }
}
