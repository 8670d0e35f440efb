//! One step of a change to the set of MDMs.

use pflex_admin::mdm_read;
use pflex_proto::pb::{AddNodeRequest, ChangeMembersReply, RemoveNodeRequest, ReplaceNodeRequest};

use super::change;
use crate::{
    base::error::Failure,
    connection::session::{Freshness, Session},
};

/// A requested change to the set of MDMs that form the Raft group.
#[derive(Clone, Debug)]
pub(crate) enum MembershipChange {
    Add(AddNodeRequest),
    Remove(RemoveNodeRequest),
    Replace(ReplaceNodeRequest),
}

impl MembershipChange {
    pub(crate) fn description(&self) -> String {
        match self {
            Self::Add(add) => format!("add MDM {}", add.id),
            Self::Remove(remove) => format!("remove MDM {}", remove.id),
            Self::Replace(replace) => format!("replace MDM {}", replace.old),
        }
    }

    pub(crate) async fn check(&self, session: &Session) -> Result<(), Failure> {
        change::dry_run(session, async |session| self.step(session).await).await
    }

    pub(crate) async fn step(&self, session: &Session) -> Result<ChangeMembersReply, Failure> {
        let what = self.description();
        match self {
            Self::Add(add) => mdm_read!(session, &what, Freshness::Linearizable, Cluster.add_node(add.clone())),
            Self::Remove(remove) => {
                mdm_read!(session, &what, Freshness::Linearizable, Cluster.remove_node(*remove))
            }
            Self::Replace(replace) => {
                mdm_read!(session, &what, Freshness::Linearizable, Cluster.replace_node(replace.clone()))
            }
        }
    }
}
