//! What must stay within one project (invariant I11), whichever command would take it across.

use pflex_proto::ids::SdcId;

use crate::state::{
    State, feature,
    model::{Sdc, Volume},
    project_bugs::ProjectBug,
};

impl State {
    /// Removes the links between projects that the current command has left. A request for one is refused, but a
    /// failover or a restore of the MDMs must not be: the peer chooses a schedule by its name, and a catalog has newer
    /// owners than the backup's schedules and workers.
    pub(in crate::state::apply) fn cut_links_between_projects(&mut self) {
        if self.projects.is_empty() || !self.projects().has_boundary_rules() || ProjectBug::LinksStay.is_planted() {
            return;
        }
        self.projects_mut().leave_foreign_schedules();
        for id in self.projects().arrived_clients() {
            self.sdcs.update(id, |sdc| sdc.nvme_gateway = None);
            self.backups.dismiss_worker(id);
            self.replications_mut().dismiss_worker(id);
        }
    }
}

impl feature::Projects {
    fn leave_foreign_schedules(&mut self) {
        let is_astray = |volume: &&Volume| {
            let policy = volume.policy.and_then(|id| self.policies.get(id));
            policy.is_some_and(|policy| Self::check_schedule(policy, &volume.name, &volume.project).is_err())
        };
        let astray: Vec<_> =
            self.volumes.changes().filter_map(|(.., now)| now).filter(is_astray).map(|it| it.id).collect();
        astray.into_iter().for_each(|id| self.update::<Volume>(id, |volume| volume.policy = None));
    }

    /// Returns the clients that the current command has given to a project.
    fn arrived_clients(&self) -> Vec<SdcId> {
        let has_arrived = |before: &Sdc, now: &Sdc| !now.project.is_empty() && now.project != before.project;
        let changed = self.sdcs.changes().filter_map(|(_, before, now)| before.zip(now));
        changed.filter(|(before, now)| has_arrived(before, now)).map(|(_, now)| now.id).collect()
    }

    /// Returns the volumes that share their project with `volume`: those that a rename, an undeletion or a move takes
    /// along. Deletions leave gaps between them, so both names and origins connect them.
    pub(super) fn kin_of<'a>(&'a self, volume: &'a Volume) -> Vec<&'a Volume> {
        let stem = |it: &'a Volume| it.name.split('@').next().filter(|_| !it.is_internal());
        let are_kin = |a: &'a Volume, b: &'a Volume| {
            a.snapshot_of == Some(b.id)
                || b.snapshot_of == Some(a.id)
                || (a.snapshot_of.is_some() && a.snapshot_of == b.snapshot_of)
                || (stem(a).is_some() && stem(a) == stem(b))
        };
        let mut others: Vec<_> =
            self.snapshots().volumes_of_tree(volume.vtree).filter(|it| it.id != volume.id).collect();
        let mut kin = vec![volume];
        let mut visited = 0;
        while let Some(&member) = kin.get(visited) {
            kin.extend(others.extract_if(.., |other| are_kin(member, other)));
            visited += 1;
        }
        kin
    }
}
