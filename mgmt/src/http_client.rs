//! Outbound HTTP for webhooks and the command line, with this host's trusted CAs, a timeout, and no redirects.

use std::{sync::Arc, time::Duration};

use pflex_common::{net::Endpoint, tls_pem_files};
use ureq::{
    Agent, Proxy,
    http::Uri,
    tls::{Certificate, PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem},
};

/// Builds an HTTP client whose timeout covers the whole response, and which returns 4xx and 5xx responses as ordinary
/// results. Choose `proxy` with [`proxy_to`].
pub(crate) fn agent(timeout: Duration, proxy: Option<Proxy>, trusted: &[CaCertificate]) -> Agent {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .root_certs(RootCerts::new_with_certs(trusted))
        .unversioned_rustls_crypto_provider(provider)
        .build();
    // A redirect could send the request to a host that was never configured.
    let config = Agent::config_builder().tls_config(tls).timeout_global(Some(timeout)).max_redirects(0);
    // ureq would reuse a connection that an HTTP/1.0 server is about to close, and fail the next request.
    config.max_idle_connections(0).http_status_as_error(false).proxy(proxy).build().into()
}

/// Returns the environment's HTTP proxy for `url`. Local addresses bypass it: the proxy would resolve them to its own
/// host, and the request may carry a login token that must not leave this host.
pub(crate) fn proxy_to(url: &Uri) -> Option<Proxy> {
    if is_local(url) { None } else { crate::proxy_from_env::for_url(url, |name| std::env::var(name).ok()) }
}

/// Whether `url` points to the local machine.
pub(crate) fn is_local(url: &Uri) -> bool {
    url.host().is_some_and(|host| Endpoint::new(host, 0).is_local())
}

/// Parses a user-supplied HTTP or HTTPS URL.
pub(crate) fn parse_address(url: &str) -> Result<Uri, String> {
    let uri: Uri = url.parse().map_err(|error| format!("“{url}” is not a valid URL: {error}"))?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) || uri.host().is_none() {
        return Err(format!("“{url}” is not a valid URL; it must begin with https:// or http://"));
    }
    Ok(uri)
}

pub(crate) type CaCertificate = Certificate<'static>;

/// Loads this host's trusted CAs, including private ones. Without a CA bundle the list is empty and only plain HTTP
/// works.
pub(crate) fn system_cas() -> Vec<CaCertificate> {
    parse_cas(&tls_pem_files::system_cas())
}

/// The usable CA certificates of a PEM file.
pub(crate) fn parse_cas(pem: &[u8]) -> Vec<CaCertificate> {
    let items = parse_pem(pem);
    let certificates = items.filter_map(|item| if let Ok(PemItem::Certificate(one)) = item { Some(one) } else { None });
    // Skip unusable certificates, so that one does not invalidate the bundle.
    certificates.filter(|one| rustls::RootCertStore::empty().add(one.der().into()).is_ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command, thread};

    use super::*;

    /// Re-executes itself in a child process with `HTTP_PROXY` set, because the proxy is read from the process's
    /// environment.
    #[test]
    fn local_urls_bypass_the_proxy() {
        const PROXY: &str = "http://127.0.0.1:1";
        if env::var("HTTP_PROXY").is_ok_and(|proxy| proxy == PROXY) {
            let passes = |url: &str| proxy_to(&url.parse().unwrap()).is_some();
            assert!(passes("http://c.example.org") && !passes("http://127.0.0.1:5000") && !passes("http://localhost"));
            assert!(!passes("https://c.example.org"), "HTTP_PROXY is for http:// alone");
            return;
        }
        let mut again = Command::new(env::current_exe().unwrap());
        // The test harness names each test's thread after the test.
        again.args(["--exact", thread::current().name().unwrap()]).env("HTTP_PROXY", PROXY);
        for name in ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY", "no_proxy", "NO_PROXY"] {
            again.env_remove(name);
        }
        let output = again.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
    }
}
