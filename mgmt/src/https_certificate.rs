//! The certificate of the console's port: the operator's if there is one, else the cluster's, else a self-signed one.
//!
//! The first start makes the self-signed one. It is kept, so that clients can pin it, and an operator may replace both
//! files.

use std::path::Path;

use pflex_common::{
    durable_file::{self, DurableError},
    host,
    net::{Endpoint, Https},
    tls::{self, ClientCertificates, SERVER_CERTIFICATE, SERVER_KEY, TlsError},
};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// The names with which every generated certificate begins.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The subject and issuer of every generated certificate: rcgen's default.
const GENERATED_SUBJECT: &str = "CN=rcgen self signed cert";

/// Why the console has no certificate.
#[derive(Debug, thiserror::Error)]
pub enum HttpsError {
    /// Generating the self-signed certificate failed.
    #[error("cannot generate a certificate for HTTPS")]
    Generate(#[from] rcgen::Error),
    /// Storing the generated certificate or key failed.
    #[error(transparent)]
    Store(#[from] DurableError),
    /// The files cannot be used.
    #[error(transparent)]
    Read(#[from] TlsError),
}

/// TLS from the files in `dir`, which are made if there is no certificate.
pub(crate) fn config(dir: &Path, listen: &Endpoint) -> Result<Https, HttpsError> {
    if !dir.join(SERVER_CERTIFICATE).exists() {
        let (own, listen) = (host::name(), listen.wildcard_to_loopback());
        let names = LOOPBACK_NAMES.into_iter().chain([own.as_str(), listen.host().trim_matches(['[', ']'])]);
        let names = names.filter(|name| name.is_ascii() && !name.is_empty()).map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names.collect::<Vec<_>>())?;
        durable_file::create_dir(dir)?;
        // The certificate last: after a crash in between, the next start makes both again.
        durable_file::replace_private(&dir.join(SERVER_KEY), made.signing_key.serialize_pem().as_bytes())?;
        durable_file::replace(&dir.join(SERVER_CERTIFICATE), made.cert.pem().as_bytes())?;
    }
    let prefer_cluster_certificate = tls::certified_key(dir)?.cert.first().is_some_and(|leaf| is_generated(leaf));
    Ok(Https { config: tls::server(dir, ClientCertificates::NotRequested)?, prefer_cluster_certificate })
}

/// Whether a console generated this certificate. Its content decides, because earlier releases left no other mark.
fn is_generated(der: &[u8]) -> bool {
    let Ok((_, certificate)) = parse_x509_certificate(der) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    [certificate.subject(), certificate.issuer()].iter().all(|name| name.to_string() == GENERATED_SUBJECT)
        && matches!(
            names.value.general_names[..],
            [
                GeneralName::DNSName("localhost"),
                GeneralName::IPAddress([127, 0, 0, 1]),
                GeneralName::IPAddress([0, .., 1]),
                ..
            ]
        )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_cluster_certificate_replaces_only_a_generated_one() {
        let dir = tempfile::tempdir().unwrap();
        let gives_way = || config(dir.path(), &Endpoint::new("0.0.0.0", 5000)).unwrap().prefer_cluster_certificate;
        assert!(gives_way());
        assert!(gives_way(), "after a restart");
        let own = rcgen::generate_simple_self_signed(["pflex.example".to_owned()]).unwrap();
        fs::write(dir.path().join(SERVER_KEY), own.signing_key.serialize_pem()).unwrap();
        fs::write(dir.path().join(SERVER_CERTIFICATE), own.cert.pem()).unwrap();
        assert!(!gives_way());
    }
}
