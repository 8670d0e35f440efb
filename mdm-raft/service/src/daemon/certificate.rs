//! An MDM signs its own certificate when that is expired or not valid yet.
//!
//! Every other certificate comes from the leader, but MDMs without valid certificates cannot elect one. Each MDM has
//! the CA's key in its state, so this grants nothing new. The state may be stale: peers still refuse a removed MDM and
//! a dropped CA.

use std::{path::Path, time::Duration};

use pflex_common::{
    certificate::{LeafCertificate, ProcessIdentity, ProcessRole},
    clock::wall_ms,
    durable_file::{self, DurableError},
    shutdown::Shutdown,
    tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE, TlsError},
};
use pflex_mdm_raft::MemberStatus;

use super::{
    MdmConfig,
    secure_bootstrap::{now, own_hosts},
};
use crate::{api::Mdm, certificate_authority::PublicKey};

/// The interval between validity checks of this MDM's certificate, which bounds how soon a corrected clock is noticed.
const CHECK_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum SelfRenewalError {
    #[error("it was removed from the cluster")]
    Removed,
    #[error(
        "it does not have the CA's key; the leader reissues the certificate, or after a restore start this MDM with `--set \
         listen_api=127.0.0.1:8001` and run `pflex cluster authority rotate --mdm 127.0.0.1:8001`"
    )]
    NoKey,
    #[error("its key is not a P-256 key; replace it with `pflex cluster certify`")]
    UnsupportedKey,
    #[error(transparent)]
    Sign(#[from] rcgen::Error),
    #[error("{0}: {reason}", reason = .0.io())]
    File(#[from] DurableError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Renews this MDM's certificate whenever it is invalid, until `shutdown`.
pub(super) async fn run(config: MdmConfig, mdm: Mdm, shutdown: Shutdown) {
    let mut logged = None;
    loop {
        let outcome = mdm.group().tls().directory().map_or(Ok(()), |dir| renew_if_needed(&config, &mdm, &dir));
        let error = outcome.err().map(|error| error.to_string());
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::error!("this MDM cannot renew its own certificate: {error}");
        }
        logged = error;
        if tokio::time::timeout(CHECK_EVERY, shutdown.cancelled()).await.is_ok() {
            return;
        }
    }
}

fn renew_if_needed(config: &MdmConfig, mdm: &Mdm, dir: &Path) -> Result<(), SelfRenewalError> {
    let member = ProcessIdentity { cluster: config.cluster, role: ProcessRole::Mdm, id: config.id.get() };
    let path = dir.join(SERVER_CERTIFICATE);
    let leaf = durable_file::read_if_exists(&path)?.and_then(|chain| LeafCertificate::from_pem(&chain));
    let Some(leaf) = leaf.filter(|leaf| leaf.identity == Some(member) && !leaf.is_valid_at(wall_ms())) else {
        return Ok(());
    };
    if mdm.group().member_status() == MemberStatus::Removed
        || mdm.read_local(|state| state.auth().is_removed_mdm(config.id))
    {
        return Err(SelfRenewalError::Removed);
    }
    let signer = mdm.signer().map_err(|_| SelfRenewalError::NoKey)?;
    let key = PublicKey::from_bytes(&leaf.public_key).ok_or(SelfRenewalError::UnsupportedKey)?;
    let chain = signer.sign(&key, member, &[own_hosts(config), leaf.hosts].concat(), now())?;
    add_newer_cas(dir, &mdm.trusted_cas())?;
    durable_file::replace_private(&path, chain.as_bytes())?;
    mdm.group().tls().reload(dir)?;
    tracing::warn!("this MDM's certificate was expired or not valid yet by this host's clock; it signed a new one");
    Ok(())
}

/// Adds newer CAs to the trust file. It only appends, so that a stale state cannot bring back a dropped CA.
fn add_newer_cas(dir: &Path, trusted: &str) -> Result<(), DurableError> {
    let path = dir.join(CA_CERTIFICATE);
    let present = durable_file::read_if_exists(&path)?.unwrap_or_default();
    if trusted.len() > present.len() && trusted.as_bytes().starts_with(&present) {
        durable_file::replace_private(&path, trusted.as_bytes())?;
    }
    Ok(())
}
