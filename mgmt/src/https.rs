//! The certificate with which the console's port speaks HTTPS while the process has none of the cluster.
//!
//! The first start makes a self-signed one. It is kept, so that clients can pin it, and an operator may replace both files.

use std::{path::Path, sync::Arc};

use pflex_common::{
    durable::{self, DurableError},
    host,
    net::Endpoint,
    tls::{self, Clients, SERVER_CERTIFICATE, SERVER_KEY, TlsError},
};
use rustls::ServerConfig;

/// Why the console has no certificate.
#[derive(Debug, thiserror::Error)]
pub enum HttpsError {
    /// None could be made.
    #[error("cannot make a certificate for HTTPS")]
    Make(#[from] rcgen::Error),
    /// It could not be stored.
    #[error(transparent)]
    Store(#[from] DurableError),
    /// The files cannot be used.
    #[error(transparent)]
    Read(#[from] TlsError),
}

/// TLS from the files in `dir`, which are made if there is no certificate.
pub(crate) fn config(dir: &Path, listen: &Endpoint) -> Result<Arc<ServerConfig>, HttpsError> {
    if !dir.join(SERVER_CERTIFICATE).exists() {
        let (own, listen) = (host::name(), listen.on_this_host());
        let names = ["localhost", "127.0.0.1", "::1", &own, listen.host().trim_matches(['[', ']'])];
        let names = names.into_iter().filter(|name| name.is_ascii() && !name.is_empty()).map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names.collect::<Vec<_>>())?;
        durable::create_dir(dir)?;
        // The certificate last: after a crash in between, the next start makes both again.
        durable::replace_private(&dir.join(SERVER_KEY), made.signing_key.serialize_pem().as_bytes())?;
        durable::replace(&dir.join(SERVER_CERTIFICATE), made.cert.pem().as_bytes())?;
    }
    Ok(tls::server(dir, Clients::Anyone)?)
}
