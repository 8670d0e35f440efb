//! Refuses two addresses of a host in one subnet. Linux would send the traffic of both through one card, so the second
//! network would be no protection.

use std::net::{IpAddr, ToSocketAddrs as _};

use if_addrs::IfAddr;
use pflex_common::host_addresses::HostAddress;

use crate::base::error::{Exit, Failure};

/// An address of this host, and the length of its prefix.
type Assigned = (IpAddr, u8);

pub(super) fn check(given: &[HostAddress]) -> Result<(), Failure> {
    if given.len() < 2 {
        return Ok(());
    }
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter().filter(|it| !it.is_loopback());
    let assigned = Vec::from_iter(interfaces.map(|interface| match interface.addr {
        IfAddr::V4(address) => (IpAddr::from(address.ip), address.prefixlen),
        IfAddr::V6(address) => (IpAddr::from(address.ip), address.prefixlen),
    }));
    let find = |address: &HostAddress| {
        let mut resolved = (address.host.trim_matches(['[', ']']), 0).to_socket_addrs().ok()?;
        resolved.find_map(|socket| assigned.iter().copied().find(|(ip, _)| *ip == socket.ip()))
    };
    let Some([one, other]) = sharing_a_subnet(&Vec::from_iter(given.iter().filter_map(find))) else { return Ok(()) };
    let why = format!("--address: {one} and {other} are in one subnet, so both would depend on one card");
    Err(Failure::new(Exit::Usage, why).remedy("give each network its own subnet, or bond the cards"))
}

fn sharing_a_subnet(addresses: &[Assigned]) -> Option<[IpAddr; 2]> {
    let overlaps = |(one, one_prefix): Assigned, (other, other_prefix): Assigned| {
        let equal_bits = match (one, other) {
            (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        equal_bits >= one_prefix.min(other_prefix).into()
    };
    addresses.iter().enumerate().find_map(|(index, one)| {
        let other = addresses[index + 1..].iter().find(|other| overlaps(*one, **other))?;
        Some([one.0, other.0])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_overlap_by_the_shorter_prefix() {
        let share = |addresses: [(&str, u8); 2]| {
            sharing_a_subnet(&addresses.map(|(ip, prefix)| (ip.parse().unwrap(), prefix))).is_some()
        };
        assert!(share([("10.0.0.1", 24), ("10.0.0.101", 24)]));
        assert!(share([("10.0.0.1", 24), ("10.0.1.1", 16)]));
        assert!(share([("fd00::1", 64), ("fd00::2", 64)]));
        assert!(!share([("10.0.0.1", 24), ("10.0.1.1", 24)]));
        assert!(!share([("10.0.0.1", 32), ("10.0.0.2", 32)]));
        assert!(!share([("10.0.0.1", 8), ("fd00::1", 8)]));
    }
}
