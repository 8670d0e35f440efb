//! Generates the nftables rules with which the test network's router breaks links, without IO.

use std::{fmt::Write as _, net::Ipv4Addr};

/// The subnet of all hosts. Every run uses the same one, because their namespaces are isolated.
pub(super) const NETWORK: &str = "10.77.0.0/24";
/// The address of the test network's router, as seen from every simulated host.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 1);
const TABLE: &str = "inet jepsen";
/// The largest packet that passes an MTU black hole. It must be below the links' MTU of 1,500: with segmentation
/// offload the router sees many segments as one packet, and may drop that only if each full segment is too large too.
const BLACK_HOLE_MTU: u16 = 1_400;

/// A host of the test network, counted from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Host(pub u8);

impl Host {
    /// Returns the simulated host's IP address in the test network, which is the same in every test run.
    pub const fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, self.0 + 1)
    }
}

/// What the test network's router does with a packet that matches a fault's firewall rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum PacketAction {
    /// Drop the packet silently, like a broken cable or a dropping firewall.
    Dropped,
    /// Reject the packet with ICMP "port unreachable". New connections are refused immediately, as by a dead process
    /// (safety rule S8); established ones just go silent.
    Refused,
    /// Reject the packet with a TCP reset. This is indistinguishable from a process that has exited.
    Reset,
    /// Drop matching packets at random, to simulate a lossy link.
    Lost {
        /// The probability, in percent, that the simulated lossy link drops a packet.
        percent: u8,
    },
    /// Drop only large packets, silently: an MTU black hole. Connections open, but stall at their first full segment.
    LargeDropped,
}

/// A firewall rule for one direction of a link, optionally limited to one service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Rule {
    /// The test network host whose outgoing packets the firewall rule matches.
    pub from: Host,
    /// The test network host to which the packets that the firewall rule matches are addressed.
    pub to: Host,
    /// If set, the firewall rule matches only TCP packets with this source or destination port.
    pub port: Option<u16>,
    /// What the test network's router does with packets that match the firewall rule.
    pub action: PacketAction,
}

/// Returns the `nft` script that replaces all rules of the router with these. The first matching rule decides.
pub(super) fn table(rules: &[Rule]) -> String {
    let lines = |rule: &Rule| {
        let link = format!("ip saddr {} ip daddr {}", rule.from.address(), rule.to.address());
        let services = rule.port.map_or_else(|| vec![String::new()], |port| port_matches(port).into());
        let action = statement(rule.action);
        services.into_iter().map(move |service| format!("{link} {service}{action}"))
    };
    script("forward", rules.iter().flat_map(lines))
}

/// Returns the `nft` script that replaces all rules of a host with these for its incoming packets.
pub(super) fn host_table(ports: &[u16], action: PacketAction) -> String {
    script("input", ports.iter().flat_map(|port| port_matches(*port)).map(|service| service + &statement(action)))
}

fn script(hook: &str, rules: impl Iterator<Item = String>) -> String {
    // Declare the nftables table first, because deleting a missing table fails.
    let mut text = format!("table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n  chain links {{\n");
    text += &format!("    type filter hook {hook} priority 0; policy accept;\n");
    for rule in rules {
        writeln!(text, "    {rule}").expect("writing to a string does not fail");
    }
    text + "  }\n}\n"
}

fn port_matches(port: u16) -> [String; 2] {
    [format!("tcp dport {port} "), format!("tcp sport {port} ")]
}

fn statement(action: PacketAction) -> String {
    match action {
        PacketAction::Dropped => "drop".to_owned(),
        PacketAction::Refused => "reject".to_owned(),
        PacketAction::Reset => "meta l4proto tcp reject with tcp reset".to_owned(),
        PacketAction::Lost { percent } => format!("numgen random mod 100 < {percent} drop"),
        PacketAction::LargeDropped => format!("meta length > {BLACK_HOLE_MTU} drop"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns only the rule lines of the generated nftables table.
    fn lines(rules: &[Rule]) -> Vec<String> {
        let text = table(rules);
        text.lines().map(str::trim).filter(|line| line.starts_with("ip saddr")).map(str::to_owned).collect()
    }

    #[test]
    fn a_rule_is_for_one_direction_of_one_link() {
        let rule = Rule { from: Host(0), to: Host(4), port: None, action: PacketAction::Dropped };
        assert_eq!(lines(&[rule]), ["ip saddr 10.77.0.1 ip daddr 10.77.0.5 drop"]);
    }

    #[test]
    fn a_port_rule_matches_source_and_destination_port() {
        let rule = Rule { from: Host(1), to: Host(0), port: Some(8002), action: PacketAction::Refused };
        let link = "ip saddr 10.77.0.2 ip daddr 10.77.0.1";
        assert_eq!(lines(&[rule]), [format!("{link} tcp dport 8002 reject"), format!("{link} tcp sport 8002 reject")]);
    }

    #[test]
    fn no_rules_replace_all_rules() {
        let text = table(&[]);
        assert!(text.starts_with("table inet jepsen\ndelete table inet jepsen\n"), "{text}");
        assert!(lines(&[]).is_empty());
    }
}
