//! Checks that other hosts can reach the address that an SDS advertises. Pure: the request's origin is an argument.
//!
//! An SDS listens on 127.0.0.1 by default. In a multi-host cluster its peers would connect to themselves, and its
//! replicas would never get in sync, with no error to explain why. In a single-host cluster the loopback address is
//! fine.
//!
//! An SDC is reached only by local applications and by operators, so it may advertise any address.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use pflex_common::net::Endpoint;

/// Returns whether `address` is reachable only from its own host.
fn is_local(address: &str) -> bool {
    address.parse::<Endpoint>().is_ok_and(|endpoint| endpoint.is_local())
}

/// The connection of a registering SDS, and the cluster's MDM addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegistrationOrigin<'a> {
    /// The remote and the local address of the connection over which an SDS registers.
    pub(crate) endpoints: Option<(SocketAddr, SocketAddr)>,
    /// The API addresses of the cluster's MDMs, which show whether the cluster spans several hosts.
    pub(crate) mdms: &'a [String],
}

impl RegistrationOrigin<'_> {
    /// Returns why an SDS that advertises the address `data` is refused, or `None` if the address appears reachable.
    pub(crate) fn rejection_reason(self, name: &str, data: &str) -> Option<String> {
        if !is_local(data) {
            return None;
        }
        let why = if let Some(from) = self.remote_ip() {
            format!("it registers from another host, {from}")
        } else if self.mdms_span_hosts() {
            format!("the MDMs are on several hosts: {}", self.mdms.join(", "))
        } else {
            return None;
        };
        Some(format!(
            "server {name} advertises {data}, which only its own host can reach, and {why}; set `data`, \
                 `control` and `management` in its configuration to an address that other hosts can reach"
        ))
    }

    /// Returns the caller's IP address if it is on another host: neither loopback nor equal to the local address.
    fn remote_ip(self) -> Option<IpAddr> {
        let (theirs, ours) = self.endpoints?;
        let theirs = theirs.ip().to_canonical();
        let ours = ours.ip().to_canonical();
        (theirs != ours && !theirs.is_loopback()).then_some(theirs)
    }

    fn mdms_span_hosts(self) -> bool {
        let hosts = self.mdms.iter().filter(|api| !is_local(api)).filter_map(|api| api.rsplit_once(':'));
        hosts.map(|(host, _)| host).collect::<BTreeSet<_>>().len() > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_on_loopback_is_refused_where_others_must_reach_it_and_only_there() {
        let refused = |endpoints: Option<(&str, &str)>, mdms: &[&str], data: &str| {
            let endpoints = endpoints.map(|(theirs, ours)| (theirs.parse().unwrap(), ours.parse().unwrap()));
            let mdms: Vec<String> = mdms.iter().map(|api| (*api).to_owned()).collect();
            RegistrationOrigin { endpoints, mdms: &mdms }.rejection_reason("s1", data)
        };
        let loopback = Some(("127.0.0.1:5", "127.0.0.1:8001"));
        let here = Some(("10.0.0.1:5", "10.0.0.1:8001"));
        let other = Some(("10.0.0.2:5", "10.0.0.1:8001"));
        let all_here = ["127.0.0.1:8001", "127.0.0.1:8011", "localhost:8021"];
        assert_eq!(refused(loopback, &all_here, "127.0.0.1:9700"), None, "a cluster on one host");
        assert_eq!(refused(here, &["10.0.0.1:8001"], "127.0.0.1:9700"), None, "its only MDM is on the same host");
        assert_eq!(
            refused(here, &["10.0.0.1:8001", "127.0.0.1:8011"], "localhost:9700"),
            None,
            "a mixed list of one host"
        );
        assert_eq!(refused(other, &["10.0.0.1:8001"], "10.0.0.2:9700"), None);
        let why = refused(other, &["10.0.0.1:8001"], "127.0.0.1:9700").unwrap();
        assert!(why.contains("10.0.0.2") && why.contains("set `data`"), "{why}");
        // A server's loopback address is refused if only the leader, not every MDM, is on its host.
        let why = refused(loopback, &["10.0.0.1:8001", "10.0.0.2:8001", "[fd00::3]:8001"], "[::1]:9700").unwrap();
        assert!(why.contains("several hosts"), "{why}");
    }
}
