//! The leader's care of the Raft group: records its election, and lets a spare replace a voter that stays down.
//!
//! A replacement is one joint-consensus change, in which a member that is down and one that is up swap roles. So it
//! needs a quorum, keeps the number of voters, and at no step has fewer live ones.

use std::time::Duration;

use pflex_common::display::format_duration;
use pflex_mdm_core::{
    command::proto,
    quorum::{MemberRole, Quorum},
    state::model::{Kind, Setting},
};
use pflex_proto::ids::MdmId;
use tonic::Status;

use super::service::membership_error;
use crate::api::{Api, error};

const INTERVAL: Duration = Duration::from_millis(250);
/// Each attempt leaves an event, so a failed one is not repeated at once.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs until this MDM shuts down.
pub(in crate::api) async fn run(api: Api) {
    let tend = || async {
        loop {
            if let Err(error) = api.tend_group().await {
                tracing::info!("cannot maintain the MDM membership now: {}", error.message());
                tokio::time::sleep(RETRY_DELAY).await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    api.while_leader(tend, || ()).await;
}

impl Api {
    async fn tend_group(&self) -> Result<(), Status> {
        self.group().record_leadership().await.map_err(error::from_propose)?;
        let delay = Duration::from_millis(self.read_local(|state| state.settings().get(Setting::MdmReplaceAfter)));
        if due_swap(&self.group().quorum(), delay).is_none() && self.former_member().is_none() {
            return Ok(());
        }
        // Decide again under the lock: an operator's change may have been running.
        let _guard = self.begin_change().await?;
        let (group, quorum) = (self.group().status(), self.group().quorum());
        if let Some(id) = self.former_member() {
            self.record_removal(&group, id, format!("MDM {id} was removed")).await?;
        }
        let Some((old, spare)) = due_swap(&quorum, delay) else { return Ok(()) };
        if old == quorum.viewer {
            self.group().transfer_leadership_away().await;
            return Ok(());
        }
        let voters = quorum.voters().map(|member| member.id).filter(|id| *id != old).chain([spare]).collect();
        self.require_new_voter(spare, &voters).await?;
        let what = format!(
            "spare MDM {spare} takes the vote of MDM {old}, which has been down for {}",
            format_duration(delay)
        );
        tracing::warn!("{what}");
        self.record_members(&group, None, proto::RecordMdms { spares: vec![old.get()], what, ..Default::default() })
            .await?;
        self.group().set_voters(voters, true).await.map_err(membership_error)
    }

    /// Returns an MDM that is still registered, because a leader died between the two steps of its removal.
    fn former_member(&self) -> Option<MdmId> {
        let registered: Vec<_> = self.read_local(|state| {
            let mdms = state.all_nodes().filter(|node| node.component.kind == Kind::Mdm);
            mdms.filter_map(|node| node.name.strip_prefix("mdm")?.parse().ok()).map(MdmId).collect()
        });
        let members = self.group().status().members;
        registered.into_iter().find(|id| !members.contains_key(id))
    }
}

/// Returns the voter that has been down longest, if for at least `delay`, and the spare that should take its place.
fn due_swap(quorum: &Quorum, delay: Duration) -> Option<(MdmId, MdmId)> {
    let [voters] = quorum.voter_sets.as_slice() else { return None };
    if delay.is_zero() || quorum.voters().filter(|member| member.is_up()).count() <= voters.len() / 2 {
        return None;
    }
    let old = quorum.voters().filter(|it| it.is_down() && it.down_for >= delay).max_by_key(|it| it.down_for)?;
    let spare =
        quorum.members.iter().filter(|it| it.role == MemberRole::Spare && it.is_up()).min_by_key(|it| it.lag)?;
    Some((old.id, spare.id))
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::quorum::MemberState::*;

    use super::*;

    #[test]
    fn only_a_live_spare_replaces_a_voter_that_stayed_down_and_only_with_a_quorum() {
        let swap = |voters, spares, delay| due_swap(&Quorum::sample(voters, spares), Duration::from_secs(delay));
        assert_eq!(swap(&[Up, Unreachable, Up], &[Stalled, Up], 30), Some((MdmId(2), MdmId(5))));
        assert_eq!(swap(&[Up, Up, Stalled], &[Up], 30), Some((MdmId(3), MdmId(4))));
        assert_eq!(swap(&[Up, Unreachable, Up], &[Up], 90), None, "too early");
        assert_eq!(swap(&[Up, Unreachable, Up], &[Up], 0), None, "turned off");
        assert_eq!(swap(&[Up, Unknown, Up], &[Up], 30), None, "the voter may be up");
        assert_eq!(swap(&[Up, Unreachable, Up], &[Unknown], 30), None, "the spare may be down");
        assert_eq!(swap(&[Up, Stalled, Stalled], &[Up], 30), None, "no quorum");
    }
}
