//! The MDMs of `pflex up`: waits for a leader, follows the cluster's membership, and adds the MDMs that the flags ask
//! for. An MDM's number is its Raft id, so each new one gets a new directory and new ports.

use std::time::{Duration, Instant};

use pflex_admin::members::MembershipChange;
use pflex_proto::pb::{AddNodeRequest, ClusterMember, ClusterStatus, RemoveNodeRequest, ReplaceNodeRequest};

use super::{Up, check_ports, lost_stores};
use crate::{
    base::error::{Exit, Failure},
    host::process::STOP_GRACE,
    local::{
        configs, down,
        layout::{Kind, Layout, Process},
        mdm_members::{Addition, Wanted, additions},
    },
    steps::members::advance,
};

/// The wait for a leader if half the stores are gone. There is one only if those MDMs were spares, or were abandoned.
const DOUBTFUL_TIMEOUT: Duration = Duration::from_secs(15);
/// The ports of higher numbers would collide with those of the servers.
const MAX_NUMBER: u32 = 100;

pub(super) fn has_store(layout: &Layout, mdm: Process) -> bool {
    let has = |name| layout.data_dir(mdm).join(name).exists();
    (has("STORE") && has("raft.db")) || has("next-store")
}

impl Up {
    pub(super) async fn form_quorum(&mut self, mut wanted: Wanted, deadline: Instant) -> Result<(), Failure> {
        let ClusterStatus { mut members, has_codes, .. } = self.wait_for_leader(deadline).await?;
        self.has_quorum = true;
        if self.cluster_file.complete {
            self.session.require_whole_cluster("check the local cluster").await?;
        }
        if wanted.spares > Some(0) && !has_codes {
            return Err(Failure::new(Exit::Conflict, "the running MDMs are too old for spares")
                .remedy("run `pflex down` first"));
        }
        self.follow_membership(&mut members).await?;
        // A script that always gives the same --mdm keeps working after MDMs were added by hand.
        let own = self.cluster_file.mdm_addresses(&self.layout).len();
        let voters = members.iter().filter(|member| !member.spare).count();
        wanted.voters = wanted.voters.filter(|count| !(own..voters).contains(&(*count as usize)));
        let lost: Vec<_> =
            self.mdms_without_store.iter().filter_map(|mdm| Some(self.member(&members, *mdm)?.id)).collect();
        for addition in additions(&members, &lost, wanted)? {
            let mdm = self.start_new_mdm(&members)?;
            self.add(mdm, addition, deadline).await?;
            members = self.wait_for_leader(deadline).await?.members;
            self.follow_membership(&mut members).await?;
        }
        Ok(())
    }

    async fn wait_for_leader(&mut self, deadline: Instant) -> Result<ClusterStatus, Failure> {
        let is_doubtful = self.mdms_without_store.len() * 2 >= self.cluster_file.mdm_addresses(&self.layout).len();
        let deadline = if is_doubtful { deadline.min(Instant::now() + DOUBTFUL_TIMEOUT) } else { deadline };
        let session = self.session.clone();
        match self.waiter(deadline).until(&session, |_| Ok(())).await {
            Err(failure) if is_doubtful && failure.exit() == Exit::Unreachable => {
                let remedy = "put the stores back, or run `pflex mdm recover` with the name of an MDM that is left";
                Err(lost_stores(&self.layout, &self.mdms_without_store).remedy(remedy))
            }
            result => result,
        }
    }

    /// Records which of this directory's MDMs are members, and retires the others.
    async fn follow_membership(&mut self, members: &mut Vec<ClusterMember>) -> Result<(), Failure> {
        let mdms =
            self.layout.of_kind(Kind::Mdm, self.plan.counts.mdm).filter(|mdm| !self.cluster_file.is_removed(*mdm));
        for mdm in mdms.collect::<Vec<_>>() {
            match self.member(members, mdm).map(|member| (member.id, member.role_label() == "learner")) {
                // An interrupted `up` left it half added, where it would block the next addition.
                Some((id, true)) if !self.cluster_file.is_created(mdm) => {
                    let removal = MembershipChange::Remove(RemoveNodeRequest { id, force: false, shrink: false });
                    advance(&self.session, &removal).await?;
                    members.retain(|member| member.id != id);
                    self.retire(mdm)?;
                }
                Some(_) => self.cluster_file.set_created(mdm),
                None => self.retire(mdm)?,
            }
        }
        self.cluster_file.save(self.layout.dir())
    }

    fn retire(&mut self, mdm: Process) -> Result<(), Failure> {
        down::stop(&self.layout, &[mdm], STOP_GRACE)?;
        self.children.forget(mdm);
        self.to_start.retain(|other| *other != mdm);
        self.mdms_without_store.retain(|other| *other != mdm);
        self.cluster_file.set_removed(mdm);
        eprintln!("{mdm} is not a member of the cluster and is no longer started");
        Ok(())
    }

    /// An operator may have changed the id or the address in the MDM's configuration.
    fn member<'a>(&self, members: &'a [ClusterMember], mdm: Process) -> Option<&'a ClusterMember> {
        let address = self.layout.port(mdm, "client API").to_string();
        let is_there = |member: &&ClusterMember| {
            has_store(&self.layout, mdm) && member.addresses.as_ref().is_some_and(|it| it.api == address)
        };
        members.iter().find(|member| member.id == u64::from(mdm.number) || is_there(member))
    }

    fn start_new_mdm(&mut self, members: &[ClusterMember]) -> Result<Process, Failure> {
        let first = self.plan.counts.mdm + 1;
        let number = (first..=MAX_NUMBER).find(|number| members.iter().all(|member| member.id != u64::from(*number)));
        let number = number
            .ok_or_else(|| Failure::new(Exit::Conflict, format!("a local cluster can use {MAX_NUMBER} MDM numbers")))?;
        let mdm = self.layout.process(Kind::Mdm, number);
        check_ports(&self.layout, mdm)?;
        // The numbers in between belong to MDMs that were added by hand.
        (first..number).for_each(|skipped| self.cluster_file.set_removed(self.layout.process(Kind::Mdm, skipped)));
        self.plan.counts.mdm = number;
        self.cluster_file.set_counts(self.plan.counts);
        self.cluster_file.save(self.layout.dir())?;
        configs::write(&self.layout, &self.cluster_file, mdm)?;
        self.children.start(&self.layout, mdm, &self.cluster_file)?;
        Ok(mdm)
    }

    async fn add(&mut self, mdm: Process, addition: Addition, deadline: Instant) -> Result<(), Failure> {
        let api = self.layout.port(mdm, "client API");
        let session = self.session.clone();
        let new = AddNodeRequest {
            id: mdm.number.into(),
            api_address: api.to_string(),
            spare: addition == Addition::Spare,
            ..AddNodeRequest::default()
        };
        let change = match addition {
            Addition::Replacement { old } => MembershipChange::Replace(ReplaceNodeRequest { old, new: Some(new) }),
            Addition::Voter | Addition::Spare => MembershipChange::Add(new),
        };
        let mut waiter = self.waiter(deadline);
        loop {
            waiter.children.check(waiter.layout)?;
            // The leader refuses the MDM until it has started.
            match advance(&session, &change).await {
                Ok(reply) if reply.done => {
                    eprintln!("{}", reply.step);
                    return Ok(());
                }
                Ok(reply) => waiter.pause((Exit::TimedOut, reply.step)).await?,
                Err(failure) => waiter.pause((failure.exit(), failure.to_string())).await?,
            }
        }
    }
}
