//! Network addresses, `host:port`.

use std::{fmt, net::IpAddr, str::FromStr};

use serde::{Deserialize, Serialize};

/// What `/etc/hosts` calls the loopback addresses.
const LOCAL_NAMES: [&str; 4] = ["localhost", "localhost.localdomain", "ip6-localhost", "ip6-loopback"];

/// A network address, `host:port`, validated when parsed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Endpoint {
    host: String,
    port: u16,
}

/// The error for a network address that is not of the form `host:port`.
#[derive(Debug, thiserror::Error)]
#[error("`{text}` is not HOST:PORT")]
pub struct ParseEndpointError {
    text: String,
}

impl FromStr for Endpoint {
    type Err = ParseEndpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.rsplit_once(':').and_then(|(host, port)| {
            let bracketed = host.starts_with('[') && host.ends_with(']');
            let valid = !host.is_empty() && (bracketed || !host.contains([':', '/', ' ', '@']));
            Some(Self { host: host.to_owned(), port: port.parse().ok()? }).filter(|_| valid)
        });
        parsed.ok_or_else(|| ParseEndpointError { text: text.to_owned() })
    }
}

impl TryFrom<String> for Endpoint {
    type Error = ParseEndpointError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Endpoint {
    /// Creates an address from a host and a port, without validating them.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }

    /// Returns the port number of this `host:port` address.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the host name or IP address; an IPv6 address is in brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the address is reachable only from its own host: loopback, a wildcard, or a well-known name for
    /// localhost. Other names are not resolved, since they may resolve differently on other hosts.
    pub fn is_local(&self) -> bool {
        let host = self.host.trim_start_matches('[').trim_end_matches(']').trim_end_matches('.');
        match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
            Err(_) => LOCAL_NAMES.iter().any(|name| host.eq_ignore_ascii_case(name)),
        }
    }

    /// Returns the address for a local client: a wildcard becomes 127.0.0.1.
    #[must_use]
    pub fn wildcard_to_loopback(&self) -> Self {
        if self.is_wildcard() { Self::new("127.0.0.1", self.port()) } else { self.clone() }
    }

    /// Returns whether the host is a wildcard (`0.0.0.0` or `[::]`), which can be bound but not advertised.
    pub fn is_wildcard(&self) -> bool {
        let host = self.host.trim_start_matches('[').trim_end_matches(']');
        host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_wildcard_addresses_are_local() {
        let is_local = |text: &str| text.parse::<Endpoint>().unwrap().is_local();
        for local in
            ["127.0.0.1:1", "127.8.9.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "LocalHost.:1", "0.0.0.0:1", "[::]:1"]
        {
            assert!(is_local(local), "{local}");
        }
        for open in ["10.0.0.1:1", "[fd00::1]:1", "node1:1", "localhost1.example:1"] {
            assert!(!is_local(open), "{open}");
        }
    }

    #[test]
    fn host_and_port_are_parsed() {
        for good in ["127.0.0.1:8001", "mdm-1.example:80", "[::1]:9"] {
            assert_eq!(good.parse::<Endpoint>().unwrap().to_string(), good);
        }
        for bad in ["", "127.0.0.1", ":80", "host:", "host:99999", "::1:80", "http://x:1", "a b:1", "u@h:1"] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad}");
        }
    }
}
