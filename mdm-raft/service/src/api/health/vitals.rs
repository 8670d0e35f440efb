//! The `Vitals` service: sampled metrics and the recent registrations of each component.

use pflex_mdm_core::state::{
    State,
    limits::MAX_METRIC_SAMPLES,
    model::{ClusterMetrics, Component, Kind},
};
use pflex_proto::{
    pb::{
        self, ComponentKind, HeartbeatSample, RegistrationsReply, RegistrationsRequest, Sample, SampledMetric,
        SamplesReply, SamplesRequest, vitals_server::Vitals,
    },
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use crate::api::{Call, convert, error};

/// The default number of samples in a reply with metric history: one hour.
const DEFAULT_SAMPLES: usize = 60;

/// Serves `Vitals`.
#[derive(Clone)]
pub(crate) struct VitalsService;

#[tonic::async_trait]
impl Vitals for VitalsService {
    async fn samples(&self, request: Request<SamplesRequest>) -> Reply<SamplesReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let limit = match request.limit as usize {
            0 => DEFAULT_SAMPLES,
            limit => limit.min(MAX_METRIC_SAMPLES),
        };
        let (_, found) = call
            .read(request.stale, |state| {
                let component = match request.name.as_str() {
                    "" => None,
                    name => Some(find(state, request.kind(), name)?),
                };
                let mut newest = state.metrics_newest_first();
                let samples: Vec<_> =
                    newest.by_ref().take(limit).map(|sample| sample_row(state, sample, component)).collect();
                Ok::<_, Status>((samples, newest.next().is_some()))
            })
            .await?;
        let (mut samples, more) = found?;
        samples.reverse();
        Ok(Response::new(SamplesReply { samples, more }))
    }

    async fn registrations(&self, request: Request<RegistrationsRequest>) -> Reply<RegistrationsReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let (_, rows) = call
            .view(request.stale, |view| {
                let state = view.state();
                let component = find(state, request.kind(), &request.name)?;
                let sdc = state.sdc(component.id.into()).filter(|_| component.kind == Kind::Sdc);
                if !view.sees(sdc.map_or("", |sdc| &sdc.project)) {
                    return Err(crate::api::error::not_found(&component.kind.to_string(), &request.name));
                }
                Ok::<_, Status>(state.registrations_of(component).map(convert::registration).collect())
            })
            .await?;
        Ok(Response::new(RegistrationsReply { registrations: rows? }))
    }
}

/// Looks up the cluster component whose metric history is requested.
fn find(state: &State, kind: ComponentKind, name: &str) -> Result<Component, Status> {
    let (kind, word) = match kind {
        ComponentKind::Mdm => (Kind::Mdm, "mdm"),
        ComponentKind::Mgmt => (Kind::Mgmt, "mgmt"),
        ComponentKind::Sds => (Kind::Sds, "sds"),
        ComponentKind::Sdc => (Kind::Sdc, "sdc"),
        ComponentKind::Unspecified => return Err(error::not_found("component", name)),
    };
    state.component_named(kind, name).ok_or_else(|| error::not_found(word, name))
}

fn sample_row(state: &State, sample: &ClusterMetrics, component: Option<Component>) -> Sample {
    let heartbeats = component.and_then(|component| {
        let log = state.heartbeats_at(sample.revision)?;
        let found = log.samples.iter().find(|entry| entry.component == component)?;
        Some(HeartbeatSample {
            reports: found.reports,
            longest_gap_ms: found.longest_gap_ms,
            silent_ms: found.silent_ms,
        })
    });
    let metrics = sample.values.iter().map(|(name, value)| SampledMetric { name: name.clone(), value: *value });
    pb::Sample {
        revision: sample.revision.get(),
        log_time_ms: sample.at.get(),
        at_ms: sample.at_wall_ms,
        metrics: metrics.collect(),
        heartbeats,
    }
}
