//! Creates a new CA for a restored cluster, and a certificate for its single MDM.
//!
//! A backup has the CA certificates but not their keys. An MDM that lost its own certificate with its directory could
//! not start, and so could not issue a new one. As in `secure_bootstrap`, no port is open to other hosts meanwhile.

use std::net::{Ipv4Addr, SocketAddr};

use pflex_common::{clock::wall_ms, net::TlsContext};
use pflex_mdm_core::command::{Body, Command, proto};
use pflex_mdm_raft::{GroupConfig, RaftGroup, group::new_leadership};
use pflex_proto::pb::Certificates;

use super::{BootstrapError, DaemonError, MdmConfig, secure_bootstrap::own_certificates};
use crate::certificate_authority::{PublicKey, Signer};

/// Creates a new CA in a store just made by [`super::restore`], and returns the MDM's certificates. Returns
/// `None` if the store names no CA of the cluster's own, unless `is_ca_lost` is the reason.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn recertify(
    config: &MdmConfig,
    key: &PublicKey,
    is_ca_lost: bool,
) -> Result<Option<Certificates>, BootstrapError> {
    let group = open_privately(config).await?;
    let certificates = create_ca(config, &group, key, is_ca_lost).await;
    group.shutdown().await;
    certificates
}

/// Opens a restored store as a Raft group that no other host can reach.
pub(super) async fn open_privately(config: &MdmConfig) -> Result<RaftGroup, DaemonError> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let group = GroupConfig::new(config.cluster, config.id, loopback, &TlsContext::plaintext());
    Ok(RaftGroup::open(&config.dir, group).await?)
}

/// Waits until the only member leads, and applies these commands.
pub(super) async fn apply(group: &RaftGroup, bodies: Vec<Body>) -> Result<(), BootstrapError> {
    group.leader().wait_for(|view| view.is_leader).await.map_err(|_| BootstrapError::NoLeader)?;
    for body in [new_leadership(None)].into_iter().chain(bodies) {
        if let Some(error) = group.propose(Command::internal(wall_ms(), body)).await?.error() {
            return Err(BootstrapError::Refused(error.to_string()));
        }
    }
    Ok(())
}

async fn create_ca(
    config: &MdmConfig,
    group: &RaftGroup,
    key: &PublicKey,
    is_ca_lost: bool,
) -> Result<Option<Certificates>, BootstrapError> {
    let (_, newest) =
        group.read_stale(|state| state.auth().trusted_cas().next_back().map(|newest| newest.generation.0));
    let Some(generation) = newest.or(is_ca_lost.then_some(0)).map(|newest| newest.saturating_add(1)) else {
        return Ok(None);
    };
    let signer = Signer::self_signed(config.cluster, generation)?;
    let certificate = signer.certificate().to_owned();
    let make = proto::MakeAuthority { certificate, key: signer.key(), between: String::new(), generation };
    apply(group, vec![Body::MakeAuthority(make)]).await?;
    // Keep trusting the older CAs, whose certificates servers and clients still present.
    let (_, authorities) =
        group.read_stale(|state| state.auth().trusted_cas().map(|ca| ca.certificate.as_str()).collect());
    Ok(Some(Certificates { authorities, ..own_certificates(config, &signer, key)? }))
}
