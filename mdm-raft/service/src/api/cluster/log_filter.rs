//! Log filters: this member's own, those of other processes, and the events about their changes.
//!
//! Only MDMs know users and roles, so a member checks the caller's role and forwards the request under its own
//! identity.

use std::time::Duration;

use pflex_common::{
    certificate::ProcessRole,
    compat::LOG_FILTER_SET,
    net::{Dial as _, Endpoint, ExpectedPeer},
    registration::quoted,
    telemetry::logs::{self, Reporter},
};
use pflex_mdm_core::command::{Body, proto};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        ComponentKind, LogFilterReply, LogFilterRequest, ProcessLogFilterReply, ProcessLogFilterRequest,
        ReportLogFilterReply, ReportLogFilterRequest, log_filters_server::LogFilters, process_client::ProcessClient,
        process_server::Process,
    },
};
use tonic::{Request, Response, Status};

use crate::api::{
    Call, Mdm,
    auth::caller::{Caller, CallerIdentity},
    error,
    tls::joining::process_role,
};

/// The timeout for forwarding a log filter request to another process. Shorter than that of the caller's second
/// attempt, so that the caller learns which process hangs.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum length of a log filter, and of a requester's name. Both fit into an event's text at four bytes per
/// character.
const MAX_CHARS: usize = 120;

/// Serves `Process` and `LogFilters`.
#[derive(Clone)]
pub(crate) struct LogFilterService {
    mdm: Mdm,
    reporter: Reporter,
}

#[tonic::async_trait]
impl Process for LogFilterService {
    async fn log_filter(&self, request: Request<LogFilterRequest>) -> Result<Response<LogFilterReply>, Status> {
        let call = &Call::of(&request)?;
        let LogFilterRequest { filter, requested_by } = request.into_inner();
        let caller = call.caller();
        // A logged-in user must not change the log filter under another name by setting `requested_by`.
        let is_forwarded = !requested_by.is_empty() && !matches!(caller.identity, CallerIdentity::Bearer(_));
        logs::answer(&self.reporter, filter, if is_forwarded { requested_by } else { name_of(caller) })
            .await
            .map(Response::new)
    }
}

#[tonic::async_trait]
impl LogFilters for LogFilterService {
    async fn show(&self, request: Request<ProcessLogFilterRequest>) -> Result<Response<ProcessLogFilterReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        self.forward_log_filter(call, request.kind(), &request.name, None).await.map(Response::new)
    }

    async fn set(&self, request: Request<ProcessLogFilterRequest>) -> Result<Response<ProcessLogFilterReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        self.forward_log_filter(call, request.kind(), &request.name, Some(request.filter.clone()))
            .await
            .map(Response::new)
    }

    async fn report(&self, request: Request<ReportLogFilterRequest>) -> Result<Response<ReportLogFilterReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        self.mdm.require_leader()?;
        call.check_registration_identity(request.kind(), &request.name)?;
        let object = self.mdm.read_local(|state| match process_role(request.kind())? {
            ProcessRole::Mdm => Some(format!("mdm {}", shortened(&request.name))),
            ProcessRole::Sds => Some(format!("sds {}", state.sds_registering_as(&request.name)?.name)),
            ProcessRole::Sdc => Some(format!("sdc {}", state.sdc_registering_as(&request.name)?.name)),
            ProcessRole::Mgmt => None,
        });
        let object = object.ok_or_else(|| error::not_found("process", &quoted(&request.name)))?;
        let what = format!("{LOG_FILTER_SET}{}", shortened(&request.filter));
        let who = Some(shortened(&request.requested_by));
        let kind = proto::record_event::Kind::LogFilter.into();
        call.propose(None, Body::RecordEvent(proto::RecordEvent { kind, object, what, who })).await?;
        Ok(Response::new(ReportLogFilterReply {}))
    }
}

impl LogFilterService {
    pub(in crate::api) fn new(mdm: &Mdm, reporter: Reporter) -> Self {
        Self { mdm: mdm.clone(), reporter }
    }

    async fn forward_log_filter(
        &self,
        call: &Call,
        kind: ComponentKind,
        name: &str,
        filter: Option<String>,
    ) -> Result<ProcessLogFilterReply, Status> {
        let unreachable = |why: String| Ok(ProcessLogFilterReply { filter: String::new(), unreachable: why });
        let found = process_role(kind).and_then(|role| Some((role, self.log_filter_address(role, name)?)));
        let Some((role, (id, address))) = found else {
            return unreachable("it has not registered".to_owned());
        };
        let endpoint: Endpoint =
            address.parse().map_err(|error| grpc_error_status::status(Reason::Internal, format!("{error}")))?;
        let is_local = |address: &str| address.parse().is_ok_and(|endpoint: Endpoint| endpoint.is_local());
        // From this MDM, a loopback address would reach a different process on the MDM's own host.
        if endpoint.is_local() && !is_local(&self.mdm.addresses().api) {
            return unreachable(format!("it listens on {endpoint}; run the command on its host"));
        }
        let request = LogFilterRequest { filter, requested_by: name_of(call.caller()) };
        let mut client =
            ProcessClient::new(endpoint.channel_to(ExpectedPeer::exactly(role, id), self.mdm.group().tls()));
        match tokio::time::timeout(FORWARD_TIMEOUT, client.log_filter(request)).await {
            Ok(Ok(reply)) => {
                Ok(ProcessLogFilterReply { filter: reply.into_inner().filter, unreachable: String::new() })
            }
            Ok(Err(error)) if grpc_error_status::reason(&error) == Some(Reason::Invalid) => {
                Err(grpc_error_status::status(Reason::Invalid, error.message()))
            }
            Ok(Err(error)) => unreachable(format!("the MDM's request to {endpoint} failed: {}", error.message())),
            Err(_) => unreachable(format!("the MDM got no answer from {endpoint}")),
        }
    }

    /// Returns a process's id and the address at which it serves [`Process`].
    fn log_filter_address(&self, role: ProcessRole, name: &str) -> Option<(u64, String)> {
        match role {
            ProcessRole::Mdm => {
                let member = self.mdm.group().status().members.into_iter().find(|(id, _)| name == format!("mdm{id}"));
                member.map(|(id, node)| (id.get(), node.api_address))
            }
            ProcessRole::Sds => self.mdm.read_local(|state| {
                let sds = state.all_sds().find(|sds| sds.name == name)?;
                Some((sds.id.get().into(), sds.registration.as_ref()?.addresses.control.clone()))
            }),
            ProcessRole::Sdc => self.mdm.read_local(|state| {
                let sdc = state.all_sdcs().find(|sdc| sdc.name == name)?;
                Some((sdc.id.get().into(), sdc.registration.as_ref()?.addresses.control.clone()))
            }),
            ProcessRole::Mgmt => None,
        }
    }
}

fn name_of(caller: &Caller) -> String {
    match caller.identity {
        CallerIdentity::Bearer(_) | CallerIdentity::Process { .. } => caller.name(String::new()),
        CallerIdentity::Host => format!("the cluster's owner from {}", caller.address),
        CallerIdentity::OpenAccess | CallerIdentity::Unauthenticated => format!("a caller from {}", caller.address),
    }
}

fn shortened(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_CHARS).collect()
}
