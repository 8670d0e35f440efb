//! Beginning a cluster that is secured from its first moment: one MDM, the cluster's own authority, and one administrator.
//!
//! All of it is in the first command of the log, which is made here, before any port of the process is open to others. So nobody
//! finds the cluster open, and nothing that is secret is ever in a file beside the store.

use std::net::{Ipv4Addr, SocketAddr};

use pflex_common::{
    certificate::{Member, Part},
    clock::wall_ms,
    net::Endpoint,
};
use pflex_proto::{ids::MdmId, pb::Certificates};
use time::OffsetDateTime;

use super::{DaemonError, MdmConfig, init};
use crate::{
    api,
    authority::{CERTIFICATE_LIFE, PublicKey, Signer},
    command::{Body, Command, proto},
    raft::{GroupConfig, ProposeError, RaftGroup},
};

/// What a cluster begins with, besides its first MDM.
pub struct Founding {
    /// The name of the first administrator.
    pub user: String,
    /// What lets that one in.
    pub password: String,
    /// The public half of the MDM's key.
    pub key: PublicKey,
}

/// Why a cluster did not begin.
#[derive(Debug, thiserror::Error)]
pub enum FoundError {
    /// The store cannot be made or opened.
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    /// The password is none.
    #[error("{0}")]
    Password(String),
    /// The authority cannot be made.
    #[error("cannot make the cluster's authority")]
    Authority(#[from] rcgen::Error),
    /// The MDM does not lead itself.
    #[error("the MDM did not become the leader of its own cluster")]
    NoLeader,
    /// The first command was not applied.
    #[error("cannot write the cluster's first command")]
    Propose(#[from] ProposeError),
    /// The first command was refused.
    #[error("{0}")]
    Refused(String),
}

/// Makes the store and writes the cluster's beginning to it. The MDM then starts as any other.
///
/// # Errors
/// See [`FoundError`]. A store that was made stays, and is of no use: it must be removed before another try.
pub async fn found(config: &MdmConfig, founding: Founding) -> Result<Certificates, FoundError> {
    let Founding { user, password, key } = founding;
    let password_hash =
        api::password_hash(password).await.map_err(|status| FoundError::Password(status.message().to_owned()))?;
    let signer = Signer::found(config.cluster, 1)?;
    init(config)?;

    // Nobody else has anything to say to it yet.
    let nowhere = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let group = RaftGroup::open(&config.dir, GroupConfig::new(config.cluster, config.id, nowhere));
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
    let begun = begin(config, &group, founding).await;
    group.shutdown().await;
    begun?;
    own_certificates(config, &signer, &key)
}

/// What the MDM of `config` shows, signed by an authority that it has just made.
pub(super) fn own_certificates(
    config: &MdmConfig,
    signer: &Signer,
    key: &PublicKey,
) -> Result<Certificates, FoundError> {
    let member = Member { cluster: config.cluster, part: Part::Mdm, id: config.id.get() };
    Ok(Certificates {
        chain: signer.sign(key, member, &own_hosts(config), now())?,
        authorities: signer.certificate().to_owned(),
        valid_ms: u64::try_from(CERTIFICATE_LIFE.whole_milliseconds()).unwrap_or_default(),
    })
}

/// The names or addresses at which others reach this MDM.
pub(super) fn own_hosts(config: &MdmConfig) -> Vec<String> {
    let endpoints = [&config.addresses.api, &config.addresses.raft].map(|address| address.parse::<Endpoint>());
    endpoints.iter().flatten().map(|endpoint| endpoint.host().to_owned()).collect()
}

async fn begin(config: &MdmConfig, group: &RaftGroup, founding: proto::Founding) -> Result<(), FoundError> {
    group.bootstrap(config.first.clone()).await.map_err(DaemonError::from)?;
    let mut leader = group.leader();
    leader.wait_for(|view| view.leading).await.map_err(|_| FoundError::NoLeader)?;
    let body = Body::BootstrapCluster(proto::BootstrapCluster {
        cluster_id: config.cluster.as_bytes().to_vec(),
        secret: rand::random::<[u8; 32]>().to_vec(),
        key_id: 1,
        founding: Some(founding),
    });
    let outcome = group.propose(Command::internal(wall_ms(), body)).await?;
    match outcome.error() {
        Some(error) => Err(FoundError::Refused(error.to_string())),
        None => Ok(()),
    }
}

pub(super) fn now() -> OffsetDateTime {
    let seconds = i64::try_from(wall_ms() / 1_000).unwrap_or_default();
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// The first MDM of a cluster.
pub const FIRST: MdmId = MdmId(1);
