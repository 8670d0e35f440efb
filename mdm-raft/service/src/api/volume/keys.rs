//! The service `VolumeKeys`, and the finding for a client that cannot open an encrypted volume. Both rest on the
//! clients' health reports, because only clients can tell which key wrapped a volume's key.

use pflex_common::volume_wrapping_keys::MAX_KEYS;
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    health::{Code, Finding, Noun, Object},
    state::{State, model::Component},
};
use pflex_proto::{
    ids::{SdcId, VolumeId},
    pb::{self, volume_keys_server::VolumeKeys},
    rpc::Reply,
};
use tonic::{Request, Response};

use crate::api::{Call, Mdm, error, health::stalls::REPORT_VALID};

/// The maximum number of ids kept from a client's report of encrypted volumes that it has no key for.
const MAX_LOCKED: usize = 64;
/// A client's explanation of missing volume keys is cut to this many characters; it may contain a path.
const MAX_WHY_CHARS: usize = 512;

/// Serves `VolumeKeys`.
#[derive(Clone)]
pub(crate) struct VolumeKeysService {
    mdm: Mdm,
}

#[tonic::async_trait]
impl VolumeKeys for VolumeKeysService {
    async fn list_client_keys(&self, _request: Request<pb::ListClientKeysRequest>) -> Reply<pb::ListClientKeysReply> {
        self.mdm.require_leader()?;
        let clients =
            self.mdm.reports().progress_reports(REPORT_VALID).into_iter().filter_map(|(client, condition)| {
                Some(pb::ClientKeys { sdc_id: client.id, fingerprints: condition.volume_keys?.fingerprints })
            });
        Ok(Response::new(pb::ListClientKeysReply { clients: clients.collect() }))
    }

    async fn rewrap(&self, request: Request<pb::RewrapKeysRequest>) -> Reply<pb::RewrapKeysReply> {
        let call = &Call::of(&request)?;
        let pb::RewrapKeysRequest { request, keys } = request.into_inner();
        let keys = keys.into_iter().map(|pb::RewrappedKey { old, new }| proto::RewrappedKey { old, new }).collect();
        match call.propose_once(request, Body::RewrapKeys(proto::RewrapKeys { keys })).await? {
            (_, Answer::Done(done)) => Ok(Response::new(pb::RewrapKeysReply { volumes: done.id })),
            _ => Err(error::unexpected_result()),
        }
    }
}

impl VolumeKeysService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    /// Warnings about missing encryption keys, from the clients' latest health reports, so that `status` agrees with a
    /// `volume map --wait` that has just failed.
    pub(in crate::api) fn missing_keys(&self) -> Vec<Finding> {
        if self.mdm.require_leader().is_err() {
            return Vec::new();
        }
        let reports = self.mdm.reports().progress_reports(REPORT_VALID);
        let keys = reports.iter().filter_map(|(client, report)| Some((*client, report.volume_keys.as_ref()?)));
        self.mdm.read_local(|state| keys.filter_map(|(client, keys)| locked_volumes(state, client, keys)).collect())
    }
}

/// Truncates a client's report on its volume encryption keys to the size that the leader keeps.
pub(crate) fn truncate_report(mut report: pb::VolumeKeyReport) -> pb::VolumeKeyReport {
    report.fingerprints = report.fingerprints.into_iter().take(MAX_KEYS).collect();
    report.locked_volume_ids = report.locked_volume_ids.into_iter().take(MAX_LOCKED).collect();
    report.why = report.why.chars().filter(|c| !c.is_control()).take(MAX_WHY_CHARS).collect();
    report
}

/// One warning for a client with mapped encrypted volumes that it has no key for.
pub(crate) fn locked_volumes(state: &State, client: Component, report: &pb::VolumeKeyReport) -> Option<Finding> {
    let ids = report.locked_volume_ids.iter().map(|id| VolumeId(*id));
    let mapped = ids.filter(|id| state.mapping(*id, SdcId(client.id)).is_some()).filter_map(|id| state.volume(id));
    let related: Vec<Object> = mapped.map(|volume| Noun::Volume.named(&volume.name)).collect();
    let others = if report.locked > 1 { format!(" and {} more", report.locked - 1) } else { String::new() };
    let why = format!("cannot open {}{others}: {}", related.first()?, report.why);
    Some(Finding { related, ..Finding::warning(Code::VolumeKeyMissing, state.component_label(client)?, why) })
}
