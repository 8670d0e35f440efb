//! The RPCs of the online TLS migration; `migration_state` makes the decisions.
//!
//! Certificates are issued here without a join token. That is safe because it happens only in an open cluster, where
//! every caller is an administrator and could create a token.

use std::{sync::MutexGuard, time::Instant};

use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    net::{Peer, tls_context::TlsMode},
};
use pflex_mdm_core::state::State;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::MdmId,
    pb::{self, ComponentKind, EncryptionWish},
};
use tonic::{Request, Status};

use super::{
    joining::{JoiningService, process_role},
    migration_state::{Direction, Process, TlsMigration},
};
use crate::{
    api::{Call, auth::caller::CallerIdentity, error},
    certificate_authority::PublicKey,
};

/// How often processes ask the leader for their next TLS stage during a migration to or from TLS.
const MIGRATING_POLL_MS: u64 = 500;
/// Added to the TLS migration's poll interval for every thousand processes.
const MIGRATING_POLL_MS_PER_THOUSAND: u64 = 500;
/// The processes' poll interval in a cluster without authentication, where a TLS migration may start at any time.
/// Shorter than the time after which a process that does not poll counts as down.
const IDLE_POLL_MS: u64 = 5_000;
/// The TLS migration's poll interval in a cluster that requires authentication, where only processes that were offline
/// still migrate.
const CLOSED_POLL_MS: u64 = 60_000;

impl JoiningService {
    fn tls_migration(&self) -> MutexGuard<'_, TlsMigration> {
        self.migration.lock().expect("no code panics while it holds this lock")
    }

    pub(in crate::api) async fn request_migration(
        &self,
        call: &Call,
        request: Request<pb::EncryptRequest>,
    ) -> Result<pb::EncryptReply, Status> {
        let own = request.extensions().get::<Peer>().is_some_and(Peer::is_cluster_process);
        let direction = match request.into_inner().wish() {
            EncryptionWish::Unspecified => None,
            EncryptionWish::On => Some(Direction::On),
            EncryptionWish::Off => Some(Direction::Off),
        };
        let term = self.mdm.require_leader()?;
        if direction == Some(Direction::On) {
            // Refuse the migration to TLS early if the cluster has no CA: every process will need a certificate.
            self.mdm.signer()?;
        }
        // In a cluster that requires authentication, only processes that were offline can lag in the TLS migration, and
        // they catch up automatically.
        let has_remote_processes =
            |state: &State| !state.auth().requires_authentication() && !state.auth().remote_components().is_empty();
        let registered = |state: &State| (self.migration_participants(state), has_remote_processes(state));
        let (_, (mut all, has_remote_processes)) = call.read(false, registered).await?;
        let now = Instant::now();
        let mut migration = self.tls_migration();
        let migration = migration.in_term(term);
        let consoles = migration.consoles(now).cloned().map(|console| {
            let Process::Console(name) = &console else { unreachable!("only consoles are listed") };
            (name.clone(), console)
        });
        all.extend(consoles.collect::<Vec<_>>());
        if let Some(direction) = direction {
            migration.request(direction, all.iter().map(|(_, process)| process), now);
        }
        let reports: Vec<_> =
            all.iter().map(|(name, process)| (name, process, migration.latest_report(process, now))).collect();
        let is_lagging =
            |report: super::migration_state::StageReport| !report.is_pinned && report.lowest < Some(TlsMode::Require);
        // This MDM requires TLS only once all others use it. From then on the migration no longer waits for processes
        // that do not poll.
        let needed = has_remote_processes
            && (!self.mdm.group().tls().is_required()
                || reports.iter().filter_map(|(_, _, report)| *report).any(is_lagging));
        // A process may already have taken a TLS migration step that it was sent, so a rollback to plain text reports
        // the higher stage.
        let stage = |report: super::migration_state::StageReport| {
            if direction == Some(Direction::Off) { report.highest } else { report.lowest }
        };
        let rows = reports.into_iter().map(|(name, process, report)| pb::EncryptionRow {
            kind: kind(process).into(),
            name: name.clone(),
            encryption: TlsMode::to_message(report.and_then(stage)).into(),
            silent: report.is_none(),
            configured: report.is_some_and(|report| report.is_pinned),
            said_ms: report.map_or(0, |report| u64::try_from(report.age(now).as_millis()).unwrap_or(u64::MAX)),
        });
        let known = own || matches!(call.caller().identity, CallerIdentity::Bearer(_));
        Ok(pb::EncryptReply { processes: rows.collect(), needed, known })
    }

    pub(in crate::api) fn poll_migration(
        &self,
        call: &Call,
        request: Request<pb::FollowRequest>,
    ) -> Result<pb::FollowReply, Status> {
        let address = request.extensions().get::<Peer>().and_then(Peer::address);
        let request = request.into_inner();
        let term = self.mdm.require_leader()?;
        call.check_registration_identity(request.kind(), &request.name)?;
        let is_open = !self.mdm.read_local(|state| state.auth().requires_authentication());
        let own = TlsMode::from_message(request.encryption());
        let keep_stage = |again_ms| pb::FollowReply { encryption: request.encryption, certificates: None, again_ms };
        if !is_open && own.is_none() {
            return Ok(keep_stage(CLOSED_POLL_MS));
        }
        let process = self.process_named(request.kind(), &request.name)?;
        let now = Instant::now();
        let leader = Process::Member(ProcessRole::Mdm, self.mdm.group().identity().node.get());
        let (next_stage, is_running) = {
            let mut migration = self.tls_migration();
            let migration = migration.in_term(term);
            (migration.report_stage(process.clone(), own, request.configured, &leader, now), migration.is_running(now))
        };
        let certificates = match next_stage {
            // A certificate is issued only to a process without one, and therefore only while a TLS migration is
            // requested.
            Some(_) if is_open && own.is_none() && !request.public_key.is_empty() => {
                let invalid = || {
                    grpc_error_status::status(
                        Reason::Invalid,
                        "cannot issue a certificate: the public key is not a valid P-256 key",
                    )
                };
                let key = PublicKey::from_bytes(&request.public_key).ok_or_else(invalid)?;
                Some(match process {
                    Process::Member(role, id) => {
                        let member = ProcessIdentity { cluster: self.mdm.cluster(), role, id };
                        self.issue_certificates(&self.mdm.signer()?, &key, member, Vec::new(), address)?
                    }
                    // A web console serves only browsers and presents no certificate to the cluster.
                    Process::Console(_) => {
                        pb::Certificates { authorities: self.mdm.trusted_cas(), ..Default::default() }
                    }
                })
            }
            Some(_) | None => None,
        };
        let again_ms = match (is_running, is_open) {
            (true, _) => {
                let others = self.mdm.read_local(|state| state.all_sds().len() + state.all_sdcs().len());
                MIGRATING_POLL_MS + MIGRATING_POLL_MS_PER_THOUSAND * u64::try_from(others / 1_000).unwrap_or_default()
            }
            (false, true) => IDLE_POLL_MS,
            (false, false) => CLOSED_POLL_MS,
        };
        Ok(pb::FollowReply { encryption: TlsMode::to_message(next_stage).into(), certificates, again_ms })
    }

    /// Lists every MDM, SDS and SDC that takes part in the TLS migration, with its display name.
    fn migration_participants(&self, state: &State) -> Vec<(String, Process)> {
        let members = self.mdm.group().status().members;
        let mdms = members.keys().map(|id| (format!("mdm{id}"), Process::Member(ProcessRole::Mdm, id.get())));
        // An SDS that never registered has no process that could take part in the TLS migration.
        let sds = state.all_sds().filter(|sds| sds.registration.is_some());
        let sds = sds.map(|sds| (sds.name.clone(), Process::Member(ProcessRole::Sds, sds.id.get().into())));
        let sdcs = state.all_sdcs().filter(|sdc| sdc.registration.is_some());
        let sdcs = sdcs.map(|sdc| (sdc.name.clone(), Process::Member(ProcessRole::Sdc, sdc.id.get().into())));
        mdms.chain(sds).chain(sdcs).collect()
    }

    fn process_named(&self, kind: ComponentKind, name: &str) -> Result<Process, Status> {
        let id = self.mdm.read_local(|state| match process_role(kind) {
            Some(ProcessRole::Mdm) => {
                let id = name.strip_prefix("mdm")?.parse().ok()?;
                self.mdm.group().status().members.contains_key(&MdmId(id)).then_some(id)
            }
            Some(ProcessRole::Sds) => Some(state.sds_registering_as(name)?.id.get().into()),
            Some(ProcessRole::Sdc) => Some(state.sdc_registering_as(name)?.id.get().into()),
            Some(ProcessRole::Mgmt) | None => None,
        });
        match (process_role(kind), id) {
            (Some(part), Some(id)) => Ok(Process::Member(part, id)),
            (Some(ProcessRole::Mgmt), _) if pflex_common::registration::is_legal_name(name) => {
                Ok(Process::Console(name.to_owned()))
            }
            (Some(_) | None, _) => Err(error::not_found("process", &pflex_common::registration::quoted(name))),
        }
    }
}

const fn kind(process: &Process) -> ComponentKind {
    match process {
        Process::Member(part, _) => crate::api::convert::kind(*part),
        Process::Console(_) => ComponentKind::Mgmt,
    }
}
