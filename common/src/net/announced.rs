//! Derives a process's listen and advertised addresses. They can differ, since a wildcard can be bound but not
//! advertised. Pure.

use super::endpoint::Endpoint;

/// A port of a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Port {
    /// The listen address.
    pub listen: Endpoint,
    /// The advertised address; never a wildcard.
    pub told: Endpoint,
}

/// Uses one address both to listen and to advertise.
impl From<Endpoint> for Port {
    fn from(endpoint: Endpoint) -> Self {
        Self { listen: endpoint.clone(), told: endpoint }
    }
}

/// A port as it is configured.
#[derive(Clone, Debug)]
pub struct Written {
    /// The advertised address.
    pub told: Endpoint,
    /// The listen address, if different.
    pub listen: Option<Endpoint>,
}

/// Resolves the ports of one process. A wildcard is advertised with the host of another port. If all are wildcards,
/// loopback is advertised, which remote MDMs reject.
pub fn ports<const N: usize>(written: [Written; N]) -> [Port; N] {
    let known = || written.iter().map(|port| &port.told).filter(|told| !told.is_wildcard());
    let host = known().find(|told| !told.is_local()).or_else(|| known().next()).map(|told| told.host().to_owned());
    written.map(|Written { told, listen, .. }| {
        let found = match &host {
            Some(host) if told.is_wildcard() => Endpoint::new(host.clone(), told.port()),
            Some(_) | None => told.on_this_host(),
        };
        Port { listen: listen.unwrap_or(told), told: found }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(ports: [(&str, Option<&str>); 2]) -> [(String, String); 2] {
        let written = ports.map(|(told, listen)| Written {
            told: told.parse().unwrap(),
            listen: listen.map(|listen| listen.parse().unwrap()),
        });
        super::ports(written).map(|port| (port.listen.to_string(), port.told.to_string()))
    }

    #[test]
    fn a_wildcard_is_listened_on_and_never_told() {
        let pair = |listen: &str, told: &str| (listen.to_owned(), told.to_owned());
        let plain = told([("10.0.0.1:1", None), ("h:2", Some("[::]:3"))]);
        assert_eq!(plain, [pair("10.0.0.1:1", "10.0.0.1:1"), pair("[::]:3", "h:2")]);
        let borrowed = told([("0.0.0.0:1", None), ("10.0.0.1:2", None)]);
        assert_eq!(borrowed, [pair("0.0.0.0:1", "10.0.0.1:1"), pair("10.0.0.1:2", "10.0.0.1:2")]);
        let here = told([("[::]:1", None), ("0.0.0.0:2", None)]);
        assert_eq!(here, [pair("[::]:1", "127.0.0.1:1"), pair("0.0.0.0:2", "127.0.0.1:2")]);
    }
}
