//! The leader's care of the Raft group: records its election, and gives spares the votes that the planner assigns.
//!
//! A swap is one joint-consensus change, in which a voter and a spare exchange roles. So it needs a quorum, keeps the
//! number of voters, and at no step has fewer live ones.

use std::time::{Duration, Instant};

use pflex_common::display::format_duration;
use pflex_mdm_core::{
    command::proto,
    planner::voters::{Promotion, VoterPlanner, Weakness},
    state::model::{Kind, Setting},
};
use pflex_proto::ids::MdmId;
use tonic::Status;

use super::{membership::Membership, service::membership_error};
use crate::api::error;

const INTERVAL: Duration = Duration::from_millis(250);
/// Each attempt leaves an event, so a failed one is not repeated at once.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Membership {
    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn tend(self) {
        let lead = || async {
            let mut planner = VoterPlanner::default();
            let started = Instant::now();
            loop {
                if let Err(error) = self.tend_group(&mut planner, started).await {
                    tracing::info!("cannot maintain the MDM membership now: {}", error.message());
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        self.mdm.while_leader(lead, || ()).await;
    }

    async fn tend_group(&self, planner: &mut VoterPlanner, started: Instant) -> Result<(), Status> {
        let call = &self.mdm.own_call();
        self.mdm.group().record_leadership().await.map_err(error::from_propose)?;
        let delay = Duration::from_millis(self.mdm.read_local(|state| state.settings().get(Setting::MdmReplaceAfter)));
        if planner.plan(&self.mdm.group().quorum(), delay, started.elapsed()).is_none()
            && self.former_member().is_none()
        {
            return Ok(());
        }
        // Decide again under the lock: an operator's change may have been running.
        let _guard = self.begin_change(call).await?;
        let group = self.mdm.group().status();
        let quorum = self.mdm.group().quorum();
        if let Some(id) = self.former_member() {
            self.record_removal(call, &group, id, format!("MDM {id} was removed")).await?;
        }
        let Some(promotion) = planner.plan(&quorum, delay, started.elapsed()) else { return Ok(()) };
        let old = promotion.replaces.map(|(old, _)| old);
        let voters = promotion.voters(&quorum);
        self.mdm.members().require_new_voter(promotion.spare, &voters).await?;
        self.mdm.members().require_strength(promotion.spare, &voters).await?;
        if old == Some(quorum.viewer) {
            self.mdm.group().transfer_leadership_away().await;
            return Ok(());
        }
        let what = describe(promotion, delay);
        tracing::warn!("{what}");
        // Naming the promoted member, which is a spare already, only leaves the event.
        let spares = vec![old.unwrap_or(promotion.spare).get()];
        self.record_members(call, &group, None, proto::RecordMdms { spares, what, ..Default::default() }).await?;
        self.mdm.group().set_voters(voters, true).await.map_err(membership_error)
    }

    /// Returns an MDM that is still registered, because a leader died between the two steps of its removal.
    fn former_member(&self) -> Option<MdmId> {
        let registered: Vec<_> = self.mdm.read_local(|state| {
            let mdms = state.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mdm);
            mdms.filter_map(|daemon| daemon.name.strip_prefix("mdm")?.parse().ok()).map(MdmId).collect()
        });
        let members = self.mdm.group().status().members;
        registered.into_iter().find(|id| !members.contains_key(id))
    }
}

fn describe(Promotion { spare, replaces }: Promotion, delay: Duration) -> String {
    let Some((old, weakness)) = replaces else {
        return format!("spare MDM {spare} gets a vote, which makes the number of voters odd");
    };
    let delay = format_duration(delay);
    let why = match weakness {
        Weakness::Down => format!("has been down for {delay}"),
        Weakness::Unstable => "keeps failing".to_owned(),
        Weakness::Slow => format!("has had a slow disk for {delay}"),
        Weakness::CutLink => format!("has not reached all voters for {delay}"),
        Weakness::Crowded => "is in a fault set with more votes".to_owned(),
    };
    format!("spare MDM {spare} takes the vote of MDM {old}, which {why}")
}
