//! Creates a new CA for a restored cluster, and a certificate for its single MDM.
//!
//! A backup has the CA certificates but not their keys. An MDM that lost its own certificate with its directory could
//! not start, and so could not issue a new one. As in `secure_bootstrap`, no port is open to other hosts meanwhile.

use std::net::{Ipv4Addr, SocketAddr};

use pflex_common::{monotonic_and_log_time::wall_ms, net::TlsContext};
use pflex_mdm_core::command::{Body, Command, proto};
use pflex_mdm_raft::{GroupConfig, RaftGroup, group::new_leadership};
use pflex_proto::pb::Certificates;

use super::{BootstrapError, DaemonError, MdmConfig, secure_bootstrap::own_certificates};
use crate::certificate_authority::{PublicKey, Signer};

/// Creates a new CA in a store just made by [`super::restore`], and returns the MDM's certificates. Returns
/// `None` if the cluster never had its own CA.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn recertify(config: &MdmConfig, key: &PublicKey) -> Result<Option<Certificates>, BootstrapError> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let group =
        RaftGroup::open(&config.dir, GroupConfig::new(config.cluster, config.id, loopback, &TlsContext::plaintext()));
    let group = group.await.map_err(DaemonError::from)?;
    let certificates = create_ca(config, &group, key).await;
    group.shutdown().await;
    certificates
}

async fn create_ca(
    config: &MdmConfig,
    group: &RaftGroup,
    key: &PublicKey,
) -> Result<Option<Certificates>, BootstrapError> {
    let (_, newest) = group.read_stale(|state| state.trusted_cas().next_back().map(|newest| newest.generation.0));
    let Some(generation) = newest.map(|newest| newest.saturating_add(1)) else { return Ok(None) };
    let signer = Signer::self_signed(config.cluster, generation)?;
    group.leader().wait_for(|view| view.is_leader).await.map_err(|_| BootstrapError::NoLeader)?;
    let certificate = signer.certificate().to_owned();
    let make = proto::MakeAuthority { certificate, key: signer.key(), between: String::new(), generation };
    for body in [new_leadership(None), Body::MakeAuthority(make)] {
        if let Some(error) = group.propose(Command::internal(wall_ms(), body)).await?.error() {
            return Err(BootstrapError::Refused(error.to_string()));
        }
    }
    // Keep trusting the older CAs, whose certificates servers and clients still present.
    let (_, authorities) = group.read_stale(|state| state.trusted_cas().map(|ca| ca.certificate.as_str()).collect());
    Ok(Some(Certificates { authorities, ..own_certificates(config, &signer, key)? }))
}
