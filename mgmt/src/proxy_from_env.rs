//! Chooses the proxy for a URL from the conventional environment variables. Pure.
//!
//! The HTTP library's own choice ignores the scheme, and would send `http://` to `HTTPS_PROXY`.

use std::net::IpAddr;

use ureq::{Proxy, http::Uri};

/// Returns the HTTP proxy for `url`; `variable` reads an environment variable. Lower-case variable names take
/// precedence over upper-case ones, as for curl.
pub(crate) fn for_url(url: &Uri, variable: impl Fn(&str) -> Option<String>) -> Option<Proxy> {
    let read = |name: &str| {
        [name.to_owned(), name.to_uppercase()].iter().filter_map(|name| variable(name)).find(|it| !it.trim().is_empty())
    };
    let host = url.host()?.trim_matches(['[', ']']).to_ascii_lowercase();
    let exempt = read("no_proxy").unwrap_or_default().to_ascii_lowercase();
    if exempt.split([',', ' ']).any(|entry| matches(entry, &host)) {
        return None;
    }
    let name = if url.scheme_str() == Some("https") { "https_proxy" } else { "http_proxy" };
    [name, "all_proxy"].into_iter().filter_map(read).find_map(|proxy| Proxy::new(proxy.trim()).ok())
}

/// Whether an entry of `NO_PROXY` covers the host: a domain with its subdomains, an address, a network, or a pattern
/// with `*`.
fn matches(entry: &str, host: &str) -> bool {
    if let Some((network, bits)) = entry.split_once('/') {
        return is_in_network(host, network, bits).unwrap_or(false);
    }
    if let Some(suffix) = entry.strip_prefix('*') {
        return host.ends_with(suffix);
    }
    if entry.ends_with(['*', '.']) {
        return host.starts_with(entry.trim_end_matches('*'));
    }
    let domain = entry.trim_matches(['.', '[', ']']);
    !domain.is_empty() && host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn is_in_network(host: &str, network: &str, bits: &str) -> Option<bool> {
    let common_bits = match (host.parse().ok()?, network.parse().ok()?) {
        (IpAddr::V4(host), IpAddr::V4(network)) => (host.to_bits() ^ network.to_bits()).leading_zeros(),
        (IpAddr::V6(host), IpAddr::V6(network)) => (host.to_bits() ^ network.to_bits()).leading_zeros(),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return None,
    };
    Some(common_bits >= bits.parse::<u32>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(url: &str, variables: &[(&str, &str)]) -> Option<u16> {
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, it)| (*it).to_owned());
        for_url(&url.parse().unwrap(), variable).map(|proxy| proxy.port())
    }

    #[test]
    fn each_scheme_has_its_own_variable() {
        let ports = |variables| ["http://a.example", "https://a.example"].map(|url| port(url, variables));
        assert_eq!(ports(&[("HTTPS_PROXY", "http://127.0.0.1:1")]), [None, Some(1)]);
        assert_eq!(ports(&[("http_proxy", "127.0.0.1:2"), ("HTTP_PROXY", "127.0.0.1:1")]), [Some(2), None]);
        assert_eq!(ports(&[("ALL_PROXY", "127.0.0.1:3"), ("HTTPS_PROXY", "127.0.0.1:1")]), [Some(3), Some(1)]);
        assert_eq!(ports(&[("https_proxy", ""), ("HTTPS_PROXY", "127.0.0.1:1")]), [None, Some(1)]);
    }

    #[test]
    fn no_proxy_takes_domains_addresses_and_networks() {
        let exempt = "corp.example, .Lab.example,*.dev.example,192.0.2.*,198.51.100.0/24,2001:db8::/32,";
        let is_direct = |host: &str| {
            port(&format!("https://{host}/"), &[("HTTPS_PROXY", "127.0.0.1:1"), ("NO_PROXY", exempt)]).is_none()
        };
        for host in ["corp.example", "chat.corp.example", "a.lab.example", "a.dev.example", "192.0.2.7"] {
            assert!(is_direct(host), "{host}");
        }
        assert!(is_direct("198.51.100.200") && is_direct("[2001:db8::1]"));
        assert!(!is_direct("notcorp.example") && !is_direct("203.0.113.1"));
    }
}
