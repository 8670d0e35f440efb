//! Which fault sets the cluster can lose now, for its data and its quorum together.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::names::format_names;
use pflex_proto::ids::{DeviceId, FaultSetId};

use super::{Code, Finding, Noun, Object, Severity, remote_host};
use crate::{
    quorum::{Member, Quorum},
    state::{
        State,
        model::{FaultSet, Pg, Pool},
    },
};

/// What would stop if a fault set failed now.
pub struct Loss<'a> {
    pub set: &'a FaultSet,
    pub ends_quorum: bool,
    /// Some reads or writes of these pools would wait.
    pub blocks: Vec<&'a Pool>,
}

/// Returns the loss of each fault set that has a server or an MDM.
pub fn losses<'a>(state: &'a State, quorum: &Quorum) -> Vec<Loss<'a>> {
    let of_members = quorum.members.iter().filter_map(|member| member.fault_set);
    let used: BTreeSet<_> = state.all_sds().filter_map(|sds| sds.fault_set).chain(of_members).collect();
    let mut blocked: BTreeMap<FaultSetId, Vec<&Pool>> = BTreeMap::new();
    for pool in state.all_pools().filter(|_| !used.is_empty()) {
        let needed: BTreeSet<_> = state.pgs_of(pool.id).flat_map(|pg| needed_by(state, pool, pg, &used)).collect();
        needed.into_iter().for_each(|set| blocked.entry(set).or_default().push(pool));
    }
    let loss = |id| {
        let ends_quorum = !quorum.survives_loss_of(|member| is_away(member) || member.fault_set == Some(id));
        Some(Loss { set: state.fault_set(id)?, ends_quorum, blocks: blocked.remove(&id).unwrap_or_default() })
    };
    used.into_iter().filter_map(loss).collect()
}

pub(super) fn findings(state: &State, quorum: &Quorum) -> Vec<Finding> {
    let losses = losses(state, quorum);
    // Without a quorum, every fault set would repeat that.
    if losses.is_empty() || !quorum.survives_loss_of(|member| member.is_down()) {
        return Vec::new();
    }
    losses.iter().filter_map(|loss| needed(loss, quorum)).chain(missing(state, quorum)).collect()
}

/// Returns the fault sets without which a PG has too few in-sync replicas or shards: all that are `used`, if it has
/// too few already.
fn needed_by(state: &State, pool: &Pool, pg: &Pg, used: &BTreeSet<FaultSetId>) -> Vec<FaultSetId> {
    let set_of = |id: DeviceId| state.sds(state.device(id)?.sds)?.fault_set;
    let in_sync = pg.config.in_sync.iter().filter(|member| state.is_alive(member));
    let replicas: Vec<_> = in_sync.map(|member| set_of(member.device)).collect();
    let holders = pg.complete_holders().filter(|id| state.device(*id).is_some_and(|device| device.alive));
    let shards: Vec<_> = holders.map(|id| (pg.position_of(id), set_of(id))).collect();
    let is_needed = |set: &FaultSetId| {
        let positions = || BTreeSet::from_iter(shards.iter().filter(|(_, it)| *it != Some(*set)).map(|(at, _)| at));
        replicas.iter().filter(|it| **it != Some(*set)).count() < pool.min_in_sync as usize
            || pool.erasure.is_some_and(|scheme| positions().len() < scheme.data_shards())
    };
    // No fault set has the id 0.
    if is_needed(&FaultSetId(0)) {
        return used.iter().copied().collect();
    }
    replicas.iter().chain(shards.iter().map(|(_, set)| set)).flatten().copied().filter(is_needed).collect()
}

/// A pool's need is only a notice: it follows from a fault that has its own warning, or from the pool's settings.
fn needed(loss: &Loss<'_>, quorum: &Quorum) -> Option<Finding> {
    let object = Noun::FaultSet.named(&loss.set.name);
    if loss.ends_quorum {
        let own = quorum.voters().filter(|member| member.fault_set == Some(loss.set.id)).count();
        let all = quorum.voters().count();
        let cause = format!("its failure would end the quorum: it has {own} of the {all} voting MDMs");
        // A cluster with one MDM has chosen to depend on it, and a turn was asked for.
        let is_for_turn = quorum.survives_loss_of(|it| it.is_down() || it.fault_set == Some(loss.set.id));
        let severity = if all < 3 || is_for_turn { Severity::Info } else { Severity::Warning };
        let finding = |cause| Finding::new(Code::FaultSetNeeded, severity, object, cause);
        return Some(match list(quorum.voters().filter(|it| is_away(it)).map(|it| it.name()).collect()) {
            Some(away) => finding(format!("{cause} (down or in maintenance: {away})"))
                .with_remedy("start the MDMs that are down, and end the maintenance of their hosts"),
            None => finding(cause),
        });
    }
    let pools = list(loss.blocks.iter().map(|pool| format!("pool {}", pool.name)).collect())?;
    let finding = Finding::notice(Code::FaultSetNeeded, object, format!("its failure would block IO of {pools}"));
    Some(finding.with_remedy("wait until all replicas are in sync, or give the pool more copies"))
}

/// Only a notice, because a host may really fail independently of all others.
fn missing(state: &State, quorum: &Quorum) -> Option<Finding> {
    let domains: BTreeSet<_> = state.all_sds().filter(|sds| sds.fault_set.is_some()).map(|sds| sds.domain).collect();
    let servers = state.all_sds().filter(|sds| sds.fault_set.is_none() && domains.contains(&sds.domain));
    let voters = quorum.voters().filter(|it| it.fault_set.is_none() && remote_host(&it.node.api_address).is_some());
    let names = list(servers.map(|sds| format!("server {}", sds.name)).chain(voters.map(|it| it.name())).collect())?;
    let cause = format!("no fault set is known for {names}, so each is assumed to fail alone");
    Some(Finding::notice(Code::FaultSetMissing, Object::CLUSTER, cause))
}

/// A host that has been given its turn may stop at any moment.
fn is_away(member: &Member) -> bool {
    member.is_down() || member.is_in_maintenance
}

fn list(names: Vec<String>) -> Option<String> {
    (!names.is_empty()).then(|| format_names(&names))
}
