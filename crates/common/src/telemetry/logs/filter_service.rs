//! The gRPC service with which every process's log filter is read and changed.

use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        LogFilterReply, LogFilterRequest,
        process_server::{Process, ProcessServer},
    },
};
use tonic::{Request, Response, Status};

use super::{FilterError, Reporter, filter, report_filter_change_to_mdm, set_filter};
use crate::{certificate::ProcessRole, net::Peer};

/// Implements the [`Process`] gRPC service, which reads and changes this process's log filter.
#[derive(Clone, Debug)]
pub struct ThisProcess(Reporter);

/// Returns the service for the control port of an SDS or SDC. Reading the filter needs no authentication, like the
/// metrics. These processes know no users or roles, so operators change the filter through an MDM.
pub fn service(reporter: Reporter) -> ProcessServer<ThisProcess> {
    ProcessServer::new(ThisProcess(reporter))
}

/// Returns the filter, after changing it to `new_filter` if that is given. The caller has checked the permissions.
///
/// # Errors
/// If the filter does not parse, or pflex did not install this process's logger.
pub async fn answer(
    reporter: &Reporter,
    new_filter: Option<String>,
    requested_by: String,
) -> Result<LogFilterReply, Status> {
    let refused = |error: FilterError| {
        let reason = match error {
            FilterError::Invalid { .. } => Reason::Invalid,
            FilterError::Fixed => Reason::Precondition,
        };
        grpc_error_status::status(reason, error.to_string())
    };
    if let Some(new_filter) = new_filter {
        report_filter_change_to_mdm::report(
            reporter,
            set_filter(&new_filter, &requested_by).map_err(refused)?,
            requested_by,
        )
        .await;
    }
    Ok(LogFilterReply { filter: filter().map_err(refused)? })
}

#[tonic::async_trait]
impl Process for ThisProcess {
    async fn log_filter(&self, request: Request<LogFilterRequest>) -> Result<Response<LogFilterReply>, Status> {
        let peer = request.extensions().get::<Peer>().cloned().unwrap_or_else(|| Peer::new(None, None));
        let LogFilterRequest { filter, requested_by } = request.into_inner();
        let caller = peer.address().map_or_else(|| "a caller".to_owned(), |address| format!("a caller from {address}"));
        // A cluster that spans hosts without TLS cannot authenticate callers, so every caller counts as an
        // administrator.
        let is_open = self.0.spans_hosts_without_tls();
        if filter.is_some() && !is_open && !is_mdm_or_owner(&peer) {
            tracing::warn!("refused a log filter change by {caller}");
            let what = "only an MDM, or this process's user on its host, may change its log filter; use `pflex log-level` \
                        with the role operator";
            return Err(grpc_error_status::status(Reason::NotAllowed, what));
        }
        answer(&self.0, filter, if requested_by.is_empty() { caller } else { requested_by }).await.map(Response::new)
    }
}

/// Returns whether the peer may change the log filter. Certificates from an operator's own CA name no role, so all of
/// them may.
fn is_mdm_or_owner(peer: &Peer) -> bool {
    peer.identity().map_or_else(|| peer.is_cluster_process(), |identity| identity.role == ProcessRole::Mdm)
}

#[cfg(test)]
mod tests {
    use pflex_proto::{ids::ClusterId, pb::ComponentKind};
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;
    use crate::{certificate::ProcessIdentity, net::TlsContext};

    async fn is_refused(peer: Peer, filter: Option<&str>) -> bool {
        let mut request = Request::new(LogFilterRequest { filter: filter.map(Into::into), ..Default::default() });
        request.extensions_mut().insert(peer);
        let reporter = Reporter::new(
            ComponentKind::Sds,
            String::new(),
            crate::mdm::MdmClient::new("", Vec::new(), &TlsContext::plaintext()),
        );
        ThisProcess(reporter)
            .log_filter(request)
            .await
            .is_err_and(|error| grpc_error_status::reason(&error) == Some(Reason::NotAllowed))
    }

    #[tokio::test]
    async fn a_remote_peer_needs_the_certificate_of_an_mdm_to_change_the_filter() {
        let remote = || Peer::new("192.0.2.1:1".parse().ok(), "192.0.2.2:9100".parse().ok());
        assert!(is_refused(remote(), Some("off")).await);
        assert!(!is_refused(remote(), None).await, "reading needs no rights");
        for role in [ProcessRole::Mdm, ProcessRole::Sds, ProcessRole::Sdc, ProcessRole::Mgmt] {
            let name = ProcessIdentity { cluster: ClusterId::default(), role, id: 1 }.to_string();
            let mut params = CertificateParams::default();
            params.subject_alt_names = vec![SanType::URI(name.try_into().unwrap())];
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let refused = is_refused(remote().with_certificate(Some(certificate.der())), Some("info")).await;
            assert_eq!(refused, role != ProcessRole::Mdm, "{role}");
        }
    }
}
