//! The step after which no MDM or server of a release before 0.7.0 may run: servers then store block checksums that
//! those cannot read.

use crate::{
    command::{CONTENT_CHECKS_VERSION, ErrorCode, releases::command_version_of},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, listed},
        feature,
        model::{Cluster, Kind, Pg, Position, Sds},
        rows::config::ConfigRow,
    },
};

impl feature::Verification {
    /// Returns the servers that last ran an older release, or have devices and an unknown one, as after a restore.
    pub fn outdated_servers(&self) -> impl Iterator<Item = &Sds> {
        self.all_sds().filter(|sds| match &sds.registration {
            Some(registration) => predates_content_checks(&registration.version),
            None => self.devices_of(sds.id).next().is_some(),
        })
    }

    /// Returns whether the MDM `name` last ran a release with content checks.
    pub fn is_mdm_upgraded(&self, name: &str) -> bool {
        let daemon = self.control_daemons().find(|daemon| daemon.component.kind == Kind::Mdm && daemon.name == name);
        daemon.is_some_and(|daemon| !predates_content_checks(&daemon.registration.version))
    }

    /// Returns why a server of `release` may not run, if so.
    pub fn server_refusal(&self, release: &str) -> Option<String> {
        (self.has_content_checks() && predates_content_checks(release)).then(|| {
            format!(
                "it runs release {release}, which cannot read the block checksums that this cluster stores; run 0.7.0 \
                 or later on it"
            )
        })
    }

    /// The leader checks the MDMs before it proposes this. A server may have registered since.
    pub(in crate::state::apply) fn begin_content_checks(&mut self) -> Effect {
        if !self.has_content_checks() {
            let outdated: Vec<_> = self.outdated_servers().map(|sds| sds.name.clone()).collect();
            if !outdated.is_empty() {
                let what = format!("servers must be upgraded first: {}", listed(&outdated));
                return Err(CommandRejection::new(ErrorCode::Precondition, "cluster", what));
            }
            self.set_content_checks();
            self.begin_verification();
        }
        done(0_u64)
    }

    /// Marks the PGs that have nothing to compare. Moves in the others would drop a replica, so they are cancelled.
    fn begin_verification(&mut self) {
        self.suspect_absent_devices();
        for id in self.pgs.keys().collect::<Vec<_>>() {
            if self.pools.get(id.pool).is_some_and(|pool| !pool.used || pool.copies == 1) {
                self.update::<Pg>(id, |pg| pg.verification.is_done = true);
            } else {
                self.stop_move(id);
            }
        }
    }

    /// Also for a catalog that has them. Its command is older, so the version is recorded here.
    pub(in crate::state::apply) fn set_content_checks(&mut self) {
        let Some(cluster) = self.cluster().filter(|cluster| !cluster.content_checks).cloned() else { return };
        self.put(ConfigRow::Cluster(Cluster { content_checks: true, ..cluster }));
        let position = self.position();
        let command_version_used = position.command_version_used.max(CONTENT_CHECKS_VERSION);
        self.put(ConfigRow::Position(Position { command_version_used, ..position }));
    }

    /// A cluster without data has not been upgraded, and gets no event.
    pub(in crate::state::apply) fn begin_content_checks_event(&self) -> Option<AuditEvent> {
        let what = "all MDMs and servers run 0.7.0 or later, so earlier releases can no longer run; the \
                    replicas of existing data are now compared";
        let is_upgrade = self.all_pools().any(|pool| pool.used);
        is_upgrade.then(|| AuditEvent::new("cluster.content-checks", "cluster", what))
    }
}

fn predates_content_checks(release: &str) -> bool {
    command_version_of(release).is_some_and(|version| version < CONTENT_CHECKS_VERSION)
}
