//! Derives a process's listen and advertised addresses. They can differ, since a wildcard can be bound but not
//! advertised. Pure.

use super::endpoint::Endpoint;

/// The listen and advertised addresses of one port of a process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Port {
    /// The local address that the process binds for this port.
    pub listen: Endpoint,
    /// The address at which other processes are told to reach this port; never a wildcard.
    pub advertised: Endpoint,
}

/// Uses one address both to listen and to advertise.
impl From<Endpoint> for Port {
    fn from(endpoint: Endpoint) -> Self {
        Self { listen: endpoint.clone(), advertised: endpoint }
    }
}

/// The advertised and listen addresses of a network port, as the configuration gives them.
#[derive(Clone, Debug)]
pub struct PortConfig {
    /// The configured address at which other processes are told to reach this port.
    pub advertised: Endpoint,
    /// The configured address to bind, if it differs from the advertised one.
    pub listen: Option<Endpoint>,
}

/// Resolves the ports of one process. A wildcard is advertised with the host of another port. If all are wildcards,
/// loopback is advertised, which remote MDMs reject.
pub fn resolve_ports<const N: usize>(configured: [PortConfig; N]) -> [Port; N] {
    let known = || configured.iter().map(|port| &port.advertised).filter(|advertised| !advertised.is_wildcard());
    let host = known()
        .find(|advertised| !advertised.is_local())
        .or_else(|| known().next())
        .map(|advertised| advertised.host().to_owned());
    configured.map(|PortConfig { advertised, listen, .. }| {
        let found = match &host {
            Some(host) if advertised.is_wildcard() => Endpoint::new(host.clone(), advertised.port()),
            Some(_) | None => advertised.wildcard_to_loopback(),
        };
        Port { listen: listen.unwrap_or(advertised), advertised: found }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(ports: [(&str, Option<&str>); 2]) -> [(String, String); 2] {
        let configured = ports.map(|(advertised, listen)| PortConfig {
            advertised: advertised.parse().unwrap(),
            listen: listen.map(|listen| listen.parse().unwrap()),
        });
        super::resolve_ports(configured).map(|port| (port.listen.to_string(), port.advertised.to_string()))
    }

    #[test]
    fn a_wildcard_is_bound_but_never_advertised() {
        let pair = |listen: &str, advertised: &str| (listen.to_owned(), advertised.to_owned());
        let plain = resolved([("10.0.0.1:1", None), ("h:2", Some("[::]:3"))]);
        assert_eq!(plain, [pair("10.0.0.1:1", "10.0.0.1:1"), pair("[::]:3", "h:2")]);
        let borrowed = resolved([("0.0.0.0:1", None), ("10.0.0.1:2", None)]);
        assert_eq!(borrowed, [pair("0.0.0.0:1", "10.0.0.1:1"), pair("10.0.0.1:2", "10.0.0.1:2")]);
        let here = resolved([("[::]:1", None), ("0.0.0.0:2", None)]);
        assert_eq!(here, [pair("[::]:1", "127.0.0.1:1"), pair("0.0.0.0:2", "127.0.0.1:2")]);
    }
}
