//! The name with which the console greets a mail server.
//!
//! RFC 5321, section 4.1.4, demands a fully qualified name or else an address literal. Many servers refuse a bare
//! `node1`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lettre::transport::smtp::extension::ClientId;
use tokio::net::{UdpSocket, lookup_host};

use super::DELIVERY_TIMEOUT;

/// Returns the default SMTP EHLO name: this host's fully qualified name, or else its address on the route to the mail
/// server.
pub(super) async fn default_name(server: &str, port: u16) -> ClientId {
    let hosts = tokio::fs::read_to_string("/etc/hosts").await.unwrap_or_default();
    match qualified_name(&pflex_common::host_and_process_info::name(), &hosts) {
        Some(name) => ClientId::Domain(name),
        None => address_literal(server, port).await,
    }
}

/// Whether a mail server accepts `name` as a fully qualified domain name: two labels or more, and not an IPv4 address.
pub(super) fn is_qualified(name: &str) -> bool {
    let is_label = |label: &str| {
        let has_valid_bytes = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        has_valid_bytes && (1..=63).contains(&label.len()) && label.trim_matches('-') == label
    };
    name.len() <= 253 && name.contains('.') && name.split('.').all(is_label) && name.parse::<Ipv4Addr>().is_err()
}

/// Returns `hostname` if it is fully qualified, or else a fully qualified name on its line of `/etc/hosts`.
fn qualified_name(hostname: &str, hosts: &str) -> Option<String> {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default().split_whitespace());
    let aliases = lines.filter(|names| names.clone().any(|name| name.eq_ignore_ascii_case(hostname))).flatten();
    let is_usable = |name: &&str| is_qualified(name) && !name.starts_with("localhost");
    std::iter::once(hostname).chain(aliases).find(is_usable).map(str::to_owned)
}

async fn address_literal(server: &str, port: u16) -> ClientId {
    match tokio::time::timeout(DELIVERY_TIMEOUT, source_address(server, port)).await {
        Ok(Some(IpAddr::V4(address))) => ClientId::Ipv4(address),
        Ok(Some(IpAddr::V6(address))) => ClientId::Ipv6(address),
        // There is no route to the mail server, so any EHLO name will do: the SMTP connection fails too, and reports
        // why.
        Ok(None) | Err(_) => ClientId::Ipv4(Ipv4Addr::LOCALHOST),
    }
}

/// Returns this host's source address on the route to `server`. Connecting a UDP socket chooses the route and sends
/// nothing.
async fn source_address(server: &str, port: u16) -> Option<IpAddr> {
    for server in lookup_host((server, port)).await.ok()? {
        let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if let Ok(socket) = UdpSocket::bind((any, 0)).await
            && socket.connect(server).await.is_ok()
        {
            return Some(socket.local_addr().ok()?.ip());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_host_name_is_completed_from_the_hosts_file() {
        let hosts = "127.0.0.1 localhost.localdomain node2\n127.0.1.1\tnode1.example.org node1 # node3\n";
        assert_eq!(qualified_name("node1", hosts).unwrap(), "node1.example.org");
        assert_eq!(qualified_name("db.example.org", hosts).unwrap(), "db.example.org");
        assert_eq!(["node2", "node3", ""].map(|name| qualified_name(name, hosts)), [None, None, None]);
    }

    #[tokio::test]
    async fn without_a_name_the_source_address_is_used() {
        assert_eq!(address_literal("127.0.0.1", 25).await.to_string(), "[127.0.0.1]");
    }
}
