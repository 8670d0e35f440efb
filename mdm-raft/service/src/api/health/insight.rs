//! The `Insight` service: events, `pflex why` explanations, limits and settings.

use pflex_mdm_core::{
    command::{Body, proto},
    state::{
        State, limits as max,
        model::{Event, Setting, Severity},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    pb::{
        self, ChangeSettingsRequest, LimitsReply, LimitsRequest, ListEventsReply, ListEventsRequest, SettingsReply,
        SettingsRequest, WhyReply, WhyRequest, insight_server::Insight,
    },
    rpc::Reply,
};
use tonic::{Request, Response};

use super::client_limits;
use crate::api::{Api, snapshot::schedules, volume_backup};

/// The maximum number of cluster events in one reply to a request that lists them.
const MAX_EVENTS_PER_REPLY: usize = 4_096;
const DEFAULT_EVENTS: usize = 256;
/// The maximum length of an object reference in bytes: a kind and the longest name, plus a margin.
const MAX_OBJECT_BYTES: usize = 256;

#[tonic::async_trait]
impl Insight for Api {
    async fn events(&self, request: Request<ListEventsRequest>) -> Reply<ListEventsReply> {
        let request = request.into_inner();
        let least = match request.least_severity.as_str() {
            "" | "info" => Severity::Info,
            "warning" => Severity::Warning,
            "critical" => Severity::Critical,
            other => {
                let shown: String = other.chars().take(40).collect();
                let what = format!("severity must be info, warning or critical, got {shown:?}");
                return Err(grpc_error_status::status(Reason::Invalid, what));
            }
        };
        let limit = match request.limit as usize {
            0 => DEFAULT_EVENTS,
            limit => limit.min(MAX_EVENTS_PER_REPLY),
        };
        let (revision, (mut events, more)) = self
            .read(request.stale, |state| {
                let wanted = |event: &&Event| {
                    event.severity >= least
                        && event.at_wall_ms >= request.since_ms
                        && (request.object.is_empty() || event.for_object(&request.object).is_some())
                };
                let mut newest = state.events_after(Revision(request.after_revision)).rev().filter(wanted);
                let events: Vec<_> =
                    newest.by_ref().take(limit).map(|event| event_message(event, &request.object)).collect();
                (events, newest.next().is_some())
            })
            .await?;
        events.reverse();
        Ok(Response::new(ListEventsReply { events, revision: revision.get(), more }))
    }

    async fn why(&self, request: Request<WhyRequest>) -> Reply<WhyReply> {
        let request = request.into_inner();
        if request.object.len() > MAX_OBJECT_BYTES {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                format!("an object name must be at most {MAX_OBJECT_BYTES} bytes"),
            ));
        }
        let now = self.log_time();
        let (_, mut explanations) = self
            .read(request.stale, |state| {
                let explain = |explanation: pflex_mdm_core::state::Explanation| pb::Explanation {
                    object: explanation.object,
                    state: explanation.state,
                    causes: explanation.causes.into_iter().map(|cause| cause_message(state, cause)).collect(),
                };
                state
                    .why_at(&request.object, now)
                    .into_iter()
                    .map(explain)
                    .chain(schedules::explain(state, &request.object))
                    .chain(volume_backup::explain(state, &request.object))
                    .chain(self.explain_replication(state, &request.object))
                    .collect::<Vec<_>>()
            })
            .await?;
        if matches!(request.object.trim(), "cluster" | "cluster cluster") {
            explanations.insert(0, pb::Explanation { object: "cluster".to_owned(), ..Default::default() });
        }
        if explanations.is_empty() {
            let shown: String = request.object.chars().filter(|c| !c.is_control()).take(MAX_OBJECT_BYTES).collect();
            return Err(grpc_error_status::status(
                Reason::NotFound,
                format!("{shown}: no such object; examples are `volume db`, `sds sds1`, `device 3`, `pg 1.17`"),
            ));
        }
        let findings = self.findings(&self.probed_quorum().await);
        for explanation in &mut explanations {
            self.explain_findings(&findings, explanation);
        }
        Ok(Response::new(WhyReply { explanations }))
    }

    async fn limits(&self, request: Request<LimitsRequest>) -> Reply<LimitsReply> {
        let (_, mut limits) = self.read(request.into_inner().stale, limits_of).await?;
        limits.extend(self.read_local(|state| client_limits::rows(state, self.reports())));
        Ok(Response::new(LimitsReply { limits }))
    }

    async fn settings(&self, request: Request<SettingsRequest>) -> Reply<SettingsReply> {
        let (_, reply) = self.read(request.into_inner().stale, settings_of).await?;
        Ok(Response::new(reply))
    }

    async fn change_settings(&self, request: Request<ChangeSettingsRequest>) -> Reply<SettingsReply> {
        let request = request.into_inner();
        if request.changes.is_empty() || request.changes.len() > Setting::ALL.len() {
            let what = format!("a request must change 1 to {} settings", Setting::ALL.len());
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let entries = request.changes.into_iter().map(|change| proto::Setting {
            key: change.key,
            value: change.value,
            to_default: change.to_default,
        });
        let body = Body::ChangeSettings(proto::ChangeSettings { entries: entries.collect() });
        self.propose_once(request.request, body).await?;
        Ok(Response::new(self.read_local(settings_of)))
    }
}

/// Converts an audit event for the API. If it covers several objects, uses the part about `object`.
fn event_message(event: &Event, object: &str) -> pb::Event {
    let part = event.parts.iter().find(|part| part.object == object);
    let (kind, object, what) = match part {
        Some(part) => (&part.kind, &part.object, &part.what),
        None => (&event.kind, &event.object, &event.what),
    };
    pflex_common::compat::decode_event(pb::Event {
        revision: event.revision.get(),
        log_time_ms: event.at.get(),
        at_ms: event.at_wall_ms,
        severity: event.severity.to_string(),
        kind: kind.clone(),
        object: object.clone(),
        what: what.clone(),
        who: event.who.clone(),
    })
}

pub(super) fn cause_message(state: &State, cause: pflex_mdm_core::state::Cause) -> pb::Cause {
    let event = cause.revision.and_then(|revision| state.event(revision));
    pb::Cause {
        what: cause.what,
        revision: cause.revision.map_or(0, Revision::get),
        at_ms: event.map_or(0, |event| event.at_wall_ms),
        who: event.map(|event| event.who.clone()).unwrap_or_default(),
    }
}

fn settings_of(state: &State) -> SettingsReply {
    let settings = state.settings();
    let row = |setting: &Setting| {
        let (least, most) = setting.bounds();
        pb::SettingRow {
            key: setting.key().to_owned(),
            value: settings.get(*setting),
            default_value: setting.default(),
            least,
            most,
            what: setting.what().to_owned(),
        }
    };
    SettingsReply { settings: Setting::ALL.iter().map(row).collect() }
}

fn limits_of(state: &State) -> Vec<pb::Limit> {
    let cluster_limit = |name: &str, used: usize, limit: usize| pb::Limit {
        name: name.to_owned(),
        used: used as u64,
        limit: limit as u64,
        object: String::new(),
    };
    let usage = state.row_counts();
    let mut limits = vec![
        cluster_limit("domains", usage.domains, max::MAX_DOMAINS),
        cluster_limit("pools", usage.pools, max::MAX_POOLS),
        cluster_limit("fault sets", usage.fault_sets, max::MAX_FAULT_SETS),
        cluster_limit("sds", usage.sds, max::MAX_SDS),
        cluster_limit("devices", usage.devices, max::MAX_DEVICES),
        cluster_limit("sdc", usage.sdcs, max::MAX_SDCS),
        cluster_limit("nvme hosts", state.all_hosts().count(), max::MAX_HOSTS),
        cluster_limit("nvme gateways", state.all_gateways().count(), max::MAX_GATEWAYS),
        cluster_limit("mdm and mgmt", usage.nodes, max::MAX_NODES),
        cluster_limit("volumes", usage.volumes, max::MAX_VOLUMES),
        cluster_limit("snapshots that are being taken", state.all_barriers().len(), max::MAX_BARRIERS),
        cluster_limit("policies", state.all_policies().len(), max::MAX_POLICIES),
        cluster_limit("peers", state.all_peers().len(), max::MAX_PEERS),
        cluster_limit("replications", state.all_replications().len(), max::MAX_REPLICATIONS),
        cluster_limit("sessions", usage.sessions, max::MAX_SESSIONS),
        cluster_limit("tokens recorded", usage.tokens, max::MAX_TOKENS),
        cluster_limit("sources of refused tokens", usage.bad_sources, max::MAX_REJECTION_SOURCES),
        cluster_limit("events recorded", usage.events, max::MAX_EVENTS),
    ];
    limits.extend(volume_backup::limits(state));
    // For per-object limits, report the object with the highest usage.
    let fullest = |name: &str, limit: u64, found: Option<(String, u64)>| {
        let (object, used) = found.unwrap_or_default();
        pb::Limit { name: name.to_owned(), used, limit, object }
    };
    let devices = state.all_sds().map(|sds| (format!("sds {}", sds.name), state.devices_of(sds.id).count() as u64));
    limits.push(fullest("devices of one sds", max::MAX_DEVICES_PER_SDS as u64, devices.max_by_key(|(_, n)| *n)));
    let mut mapped = std::collections::BTreeMap::new();
    for mapping in state.user_mappings() {
        *mapped.entry(mapping.volume).or_insert(0_u64) += 1;
    }
    let mapped = mapped.into_iter().max_by_key(|(_, n)| *n);
    let mapped = mapped.and_then(|(id, n)| Some((format!("volume {}", state.volume(id)?.name), n)));
    limits.push(fullest("mappings of one volume", max::MAX_MAPPINGS_PER_VOLUME as u64, mapped));
    let mut snapshots = std::collections::BTreeMap::new();
    for snapshot in state.all_snapshots() {
        *snapshots.entry(snapshot.snapshot_of.unwrap_or_default()).or_insert(0_u64) += 1;
    }
    let snapshots = snapshots.into_iter().max_by_key(|(_, n)| *n);
    let snapshots = snapshots.and_then(|(id, n)| Some((format!("volume {}", state.volume(id)?.name), n)));
    limits.push(fullest("snapshots of one volume", max::MAX_SNAPSHOTS_PER_VOLUME as u64, snapshots));
    let trees = state.all_trees().map(|tree| state.volumes_of_tree(tree.id)).filter_map(|mut volumes| {
        let first = volumes.next()?;
        Some((format!("volume {}", first.name), 1 + volumes.count() as u64))
    });
    let trees = trees.max_by_key(|(_, n)| *n);
    let name = "volumes that come from one another by snapshots and clones";
    limits.push(fullest(name, max::MAX_TREE_VOLUMES as u64, trees));
    let members = state.all_replications().map(|it| (format!("replication {}", it.name), it.members.len() as u64));
    limits.push(fullest(
        "volumes of one replication",
        max::MAX_REPLICATED_VOLUMES as u64,
        members.max_by_key(|(_, n)| *n),
    ));
    let largest = state.user_volumes().max_by_key(|volume| volume.size);
    let largest = largest.map(|volume| (format!("volume {}", volume.name), volume.size.get()));
    limits.push(fullest("bytes of one volume", max::MAX_VOLUME_BYTES, largest));
    limits.extend(state.all_pools().map(|pool| {
        let usage = state.usage_of(pool);
        pb::Limit {
            name: "bytes of a pool's volumes".to_owned(),
            used: usage.provisioned.get(),
            limit: usage.limit().get(),
            object: format!("pool {}", pool.name),
        }
    }));
    limits
}
