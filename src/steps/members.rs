//! Changes the set of MDMs.

use pflex_admin::members::MembershipChange;
use pflex_proto::pb::ChangeMembersReply;

use crate::{base::error::Failure, connection::session::Session};

/// Advances the change by one step.
pub(crate) async fn advance(session: &Session, change: &MembershipChange) -> Result<ChangeMembersReply, Failure> {
    session.run(&change.to_string(), async |admin| admin.change_members(change).await).await
}
