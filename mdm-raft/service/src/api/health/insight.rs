//! The `Insight` service: events, `pflex why` explanations, limits, links and settings.

use pflex_common::clock::rfc3339;
use pflex_mdm_core::{
    command::{Body, proto},
    health::{Noun, Object, ObjectState},
    quorum::Quorum,
    state::{Explanation, State, model::Setting},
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

use super::{client_limits, findings::Health, limits::limits_of, links::Links};
use crate::api::{Call, Mdm, replication::ReplicationService, snapshot::schedules, volume_backup};

/// The maximum length of an object reference in bytes: a kind and the longest name, plus a margin.
const MAX_OBJECT_BYTES: usize = 256;

/// Serves `Insight`, and exports the events.
#[derive(Clone)]
pub(crate) struct InsightService {
    pub(super) mdm: Mdm,
    pub(super) replication: ReplicationService,
    pub(super) health: Health,
    pub(super) links: Links,
}

impl InsightService {
    pub(in crate::api) fn new(mdm: &Mdm, replication: &ReplicationService, health: &Health, links: &Links) -> Self {
        Self { mdm: mdm.clone(), replication: replication.clone(), health: health.clone(), links: links.clone() }
    }
}

#[tonic::async_trait]
impl Insight for InsightService {
    async fn events(&self, request: Request<ListEventsRequest>) -> Reply<ListEventsReply> {
        let call = &Call::of(&request)?;
        self.list_events(call, &request.into_inner()).await.map(Response::new)
    }

    async fn why(&self, request: Request<WhyRequest>) -> Reply<WhyReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        if request.object.len() > MAX_OBJECT_BYTES {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                format!("an object name must be at most {MAX_OBJECT_BYTES} bytes"),
            ));
        }
        let now = self.mdm.log_time();
        let (_, mut explanations) = call
            .read_copy(request.stale, |state| {
                state
                    .causes()
                    .why_at(&request.object, now)
                    .into_iter()
                    .chain(schedules::explain(state, &request.object))
                    .chain(volume_backup::explain(state, &request.object))
                    .chain(self.replication.explain_replication(state, &request.object))
                    .collect::<Vec<_>>()
            })
            .await?;
        if matches!(request.object.trim(), "cluster" | "cluster cluster") {
            explanations.insert(0, Explanation::new(Object::CLUSTER, ObjectState::Ok, []));
        }
        let quorum = self.mdm.members().probed_quorum().await;
        if explanations.is_empty() {
            explanations.extend(unregistered_member(&quorum, &request.object));
        }
        let mut findings = self.health.findings(&quorum);
        // A node has the name of one of its daemons, so a name alone means that daemon.
        if explanations.is_empty() {
            let explain = |state: &State| state.causes().why_nodes(&request.object, &quorum, &mut findings);
            explanations = self.mdm.read_local_copy(explain);
        }
        if explanations.is_empty() {
            let what = self.mdm.read_local_copy(|state| describe_absence(state, &request.object));
            return Err(grpc_error_status::status(Reason::NotFound, what));
        }
        let explanations = explanations.into_iter().map(|it| self.health.explain_findings(&findings, it)).collect();
        Ok(Response::new(WhyReply { explanations }))
    }

    async fn limits(&self, request: Request<LimitsRequest>) -> Reply<LimitsReply> {
        let call = &Call::of(&request)?;
        let (_, mut limits) = call.read_copy(request.into_inner().stale, limits_of).await?;
        limits.extend(self.mdm.read_local(|state| client_limits::rows(state, self.mdm.reports())));
        Ok(Response::new(LimitsReply { limits }))
    }

    async fn links(&self, request: Request<pb::LinksRequest>) -> Reply<pb::LinksReply> {
        self.mdm.await_leader().await?;
        self.links.list_links(&request.into_inner()).map(Response::new)
    }

    async fn settings(&self, request: Request<SettingsRequest>) -> Reply<SettingsReply> {
        let call = &Call::of(&request)?;
        let (_, reply) = call.view(request.into_inner().stale, |view| settings_of(view.state())).await?;
        Ok(Response::new(reply))
    }

    async fn change_settings(&self, request: Request<ChangeSettingsRequest>) -> Reply<SettingsReply> {
        let call = &Call::of(&request)?;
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
        call.propose_once(request.request, body).await?;
        Ok(Response::new(self.mdm.read_local(settings_of)))
    }
}

/// Says that `words` name no object, and who deleted it if the events still tell.
fn describe_absence(state: &State, words: &str) -> String {
    match state.causes().deletion_of(words) {
        Some((object, event)) => format!(
            "{object}: it was deleted at {} by {}; `pflex event list --object {}` has its history",
            rfc3339(event.at_wall_ms),
            event.who,
            object.rsplit(' ').next().unwrap_or_default()
        ),
        None => {
            let shown: String = words.chars().filter(|c| !c.is_control()).collect();
            format!(
                "{shown}: no such object; examples are `volume db`, `node host2`, `sds sds1`, `device 3`, `pg 1.17`"
            )
        }
    }
}

/// Explains a member of the Raft group that the state does not know, because it failed before it could register.
fn unregistered_member(quorum: &Quorum, object: &str) -> Option<Explanation> {
    let words: Vec<_> = object.split_whitespace().collect();
    let member = quorum.members.iter().find(|member| match words[..] {
        [name] => name == member.name(),
        ["mdm", name] => name == member.name() || name == member.id.to_string(),
        _ => false,
    })?;
    let cause = "it is a member, and has not registered yet".to_owned();
    Some(Explanation::new(Noun::Mdm.named(member.name()), ObjectState::Unknown, [cause]))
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
