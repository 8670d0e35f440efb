//! The `Alerts` service, through which consoles share their channels and send each alert once.

mod senders;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use pflex_mdm_core::{
    command::{ALERT_AUTHOR_VERSION, Body, NODES_VERSION},
    health::{Code, Finding, Noun},
    state::{State, limits::MAX_TEXT_BYTES, model::Kind},
};
use pflex_proto::{
    pb::{self, ComponentKind, alerts_server::Alerts},
    rpc::Reply,
};
use tonic::{Request, Response};

use super::{Call, Mdm};

pub(super) use senders::Senders;

/// Serves `Alerts`.
#[derive(Clone)]
pub(crate) struct AlertsService {
    mdm: Mdm,
    senders: Arc<Mutex<Senders>>,
}

#[tonic::async_trait]
impl Alerts for AlertsService {
    async fn exchange(&self, request: Request<pb::AlertExchangeRequest>) -> Reply<pb::AlertExchangeReply> {
        let call = &Call::of(&request)?;
        let pb::AlertExchangeRequest { console, claims, changes, stale } = request.into_inner();
        call.check_registration_identity(ComponentKind::Mgmt, &console)?;
        let mut changes = changes.unwrap_or_default();
        // Such a mark would have all the console's changes refused, at every exchange.
        changes.put.retain(|mark| mark.object.len() <= MAX_TEXT_BYTES);
        let (_, (mut shared, is_due)) =
            call.read(stale, |state| (state.alerts().shared().cloned(), is_sharing_due(state))).await?;
        let mut recorded = !stale && (is_due || !changes.set.is_empty());
        let before = shared.clone().unwrap_or_default();
        if recorded && before.with(&changes) != before {
            // Expires after 0.7: its MDMs cannot record the author, and the channel matters more.
            if !changes.who.is_empty()
                && self.mdm.members().require_command_version(ALERT_AUTHOR_VERSION).await.is_err()
            {
                changes.who.clear();
            }
            // The senders are chosen even if the log takes no command.
            recorded = call.propose(None, Body::ChangeAlerts(changes)).await.is_ok();
            shared = self.mdm.read_local(|state| state.alerts().shared().cloned());
        }
        let shared = shared.unwrap_or_default();
        let now = Instant::now();
        let mut senders = self.senders.lock().unwrap_or_else(PoisonError::into_inner);
        let known = claims.into_iter().filter(|claim| shared.channels.iter().any(|it| it.name == claim.channel));
        let sends = known.filter(|claim| senders.claim(&console, claim, now)).map(|claim| claim.channel).collect();
        Ok(Response::new(pb::AlertExchangeReply { shared: (!stale).then_some(shared), sends, recorded }))
    }
}

impl AlertsService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), senders: Arc::default() }
    }

    /// Returns the notices about consoles that cannot send. A warning would be one more alert that they cannot send.
    pub(super) fn alert_findings(&self) -> Vec<Finding> {
        let senders = self.senders.lock().unwrap_or_else(PoisonError::into_inner);
        let notice = |(channel, console): (&str, &str)| {
            let cause = format!("its {channel} deliveries, or its polls of the cluster, have failed lately");
            Finding::notice(Code::AlertsFailing, Noun::Mgmt.named(console), cause)
        };
        senders.impaired(Instant::now()).into_iter().map(notice).collect()
    }
}

/// A lone console must not begin a new format unasked, which would prevent a downgrade.
fn is_sharing_due(state: &State) -> bool {
    let consoles = state.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mgmt);
    state.position().command_version_used >= NODES_VERSION || consoles.count() > 1
}
