//! Bootstraps a cluster that is secured from the start, with one MDM, a cluster CA and one administrator.
//!
//! All of that is in the first command of the Raft log, which is written here before any port is open to other hosts.
//! The cluster is therefore never open, and no secret is written to a file outside the store.

use std::net::{Ipv4Addr, SocketAddr};

use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    clock::wall_ms,
    grace::NEW_CLUSTER_SECONDS,
    net::{Endpoint, TlsContext},
};
use pflex_mdm_core::{
    command::{Body, Command, proto},
    state::model::Setting,
};
use pflex_mdm_raft::{GroupConfig, ProposeError, RaftGroup};
use pflex_proto::{ids::MdmId, pb::Certificates};
use time::OffsetDateTime;

use super::{DaemonError, MdmConfig, init};
use crate::{
    api,
    certificate_authority::{CERTIFICATE_VALIDITY, PublicKey, Signer},
};

/// The initial credentials of a new cluster.
pub struct InitialCredentials {
    /// The user name of a new cluster's first administrator.
    pub user: String,
    /// The password of a new cluster's first administrator.
    pub password: String,
    /// The public key of a new cluster's first MDM, for which the new CA issues a certificate.
    pub key: PublicKey,
}

/// Why bootstrapping a cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The store of a new cluster's first MDM cannot be created or opened.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// The password for a new cluster's first administrator is not acceptable.
    #[error("{0}")]
    Password(String),
    /// The certificate authority of a new cluster cannot be created.
    #[error("cannot create the cluster CA")]
    Ca(#[from] rcgen::Error),
    /// The first MDM of a new cluster did not become the Raft leader during the bootstrap.
    #[error("cannot bootstrap the cluster: the MDM was not elected leader of its new single-member cluster")]
    NoLeader,
    /// The cluster's first Raft command was not applied.
    #[error("cannot write the cluster's bootstrap command to the Raft log")]
    Propose(#[from] ProposeError),
    /// The cluster's first Raft command was refused.
    #[error("{0}")]
    Refused(String),
}

/// Creates the store, writes the bootstrap command to it, and returns the MDM's certificates. The MDM then starts
/// normally.
///
/// # Errors
///
/// See [`BootstrapError`]. A store that was already created is unusable and must be removed before a retry.
pub async fn bootstrap_secured(
    config: &MdmConfig,
    founding: InitialCredentials,
) -> Result<Certificates, BootstrapError> {
    let InitialCredentials { user, password, key } = founding;
    let password_hash =
        api::password_hash(password).await.map_err(|status| BootstrapError::Password(status.message().to_owned()))?;
    let signer = Signer::self_signed(config.cluster, 1)?;
    init(config)?;

    // The first MDM has no Raft peers during the bootstrap, so it listens on an ephemeral loopback port.
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let group =
        RaftGroup::open(&config.dir, GroupConfig::new(config.cluster, config.id, loopback, &TlsContext::plaintext()));
    let group = group.await.map_err(DaemonError::from)?;
    let founding = proto::Founding {
        authority: Some(proto::MakeAuthority {
            certificate: signer.certificate().to_owned(),
            key: signer.key(),
            between: String::new(),
            generation: 1,
        }),
        user,
        password_hash,
    };
    let begun = propose_bootstrap(config, &group, founding).await;
    group.shutdown().await;
    begun?;
    own_certificates(config, &signer, &key)
}

/// Issues the certificate of the MDM in `config`, signed by a newly created CA.
pub(super) fn own_certificates(
    config: &MdmConfig,
    signer: &Signer,
    key: &PublicKey,
) -> Result<Certificates, BootstrapError> {
    let member = ProcessIdentity { cluster: config.cluster, role: ProcessRole::Mdm, id: config.id.get() };
    Ok(Certificates {
        chain: signer.sign(key, member, &own_hosts(config), now())?,
        authorities: signer.certificate().to_owned(),
        valid_ms: u64::try_from(CERTIFICATE_VALIDITY.whole_milliseconds()).unwrap_or_default(),
    })
}

/// The names or addresses at which others reach this MDM.
pub(super) fn own_hosts(config: &MdmConfig) -> Vec<String> {
    let endpoints = [&config.addresses.api, &config.addresses.raft].map(|address| address.parse::<Endpoint>());
    endpoints.iter().flatten().map(|endpoint| endpoint.host().to_owned()).collect()
}

async fn propose_bootstrap(
    config: &MdmConfig,
    group: &RaftGroup,
    founding: proto::Founding,
) -> Result<(), BootstrapError> {
    group.bootstrap(config.initial_members.clone()).await.map_err(DaemonError::from)?;
    let mut leader = group.leader();
    leader.wait_for(|view| view.is_leader).await.map_err(|_| BootstrapError::NoLeader)?;
    let body = Body::BootstrapCluster(proto::BootstrapCluster {
        cluster_id: config.cluster.as_bytes().to_vec(),
        secret: rand::random::<[u8; 32]>().to_vec(),
        key_id: 1,
        founding: Some(founding),
    });
    let grace =
        proto::Setting { key: Setting::GraceLength.key().into(), value: NEW_CLUSTER_SECONDS, to_default: false };
    for body in [body, Body::ChangeSettings(proto::ChangeSettings { entries: vec![grace] })] {
        if let Some(error) = group.propose(Command::internal(wall_ms(), body)).await?.error() {
            return Err(BootstrapError::Refused(error.to_string()));
        }
    }
    Ok(())
}

pub(super) fn now() -> OffsetDateTime {
    let seconds = i64::try_from(wall_ms() / 1_000).unwrap_or_default();
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// The first MDM of a cluster.
pub const FIRST_MDM: MdmId = MdmId(1);
