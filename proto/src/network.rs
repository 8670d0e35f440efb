//! IP networks in CIDR notation, which limit where an NVMe host may connect from.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

/// The length of the prefix under which IPv6 maps IPv4 addresses.
const MAPPED_PREFIX: u32 = 96;

/// An IPv4 or IPv6 network. IPv4-mapped IPv6 counts as IPv4, in networks and in addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Network {
    first: IpAddr,
    prefix: u32,
}

/// Why text is not a [`Network`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NetworkError {
    /// It is neither an address nor an address with a valid prefix length.
    #[error("expected a network like 192.0.2.0/24 or 2001:db8::/64, or one IP address")]
    Malformed,
    /// It has bits set after the prefix, so it could mean one address or this whole network.
    #[error("this is an address within a network; give {0}, or the address without a prefix length")]
    Ambiguous(Network),
}

impl Network {
    /// Returns whether `address` is in this network.
    pub fn contains(self, address: IpAddr) -> bool {
        first_address(address.to_canonical(), self.prefix) == self.first
    }
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
        let address: IpAddr = address.parse().map_err(|_| NetworkError::Malformed)?;
        let bits = if address.is_ipv4() { Ipv4Addr::BITS } else { Ipv6Addr::BITS };
        let prefix = prefix.map_or(Some(bits), |it| it.parse().ok().filter(|prefix| *prefix <= bits));
        let prefix = prefix.ok_or(NetworkError::Malformed)?;
        let first = first_address(address, prefix);
        let network = match first.to_canonical() {
            mapped if mapped != first => Self { first: mapped, prefix: prefix - MAPPED_PREFIX },
            _ => Self { first, prefix },
        };
        if first == address { Ok(network) } else { Err(NetworkError::Ambiguous(network)) }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

fn first_address(address: IpAddr, prefix: u32) -> IpAddr {
    match address {
        IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits() & !u32::MAX.unbounded_shr(prefix)).into(),
        IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits() & !u128::MAX.unbounded_shr(prefix)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_one_spelling() {
        for (text, canonical) in [
            ("192.0.2.7", "192.0.2.7/32"),
            ("2001:DB8:0::/32", "2001:db8::/32"),
            ("::ffff:192.0.2.0/120", "192.0.2.0/24"),
            ("::ffff:0:0/96", "0.0.0.0/0"),
            ("::/0", "::/0"),
        ] {
            assert_eq!(text.parse::<Network>().unwrap().to_string(), canonical);
        }
        for text in ["", "/", "any", "192.0.2/24", "192.0.2.0/", "192.0.2.0/33", "::/129", "::/-1", "fe80::1%eth0"] {
            assert_eq!(text.parse::<Network>(), Err(NetworkError::Malformed), "{text}");
        }
        for (text, meant) in [("192.0.2.7/24", "192.0.2.0/24"), ("::ffff:192.0.2.0/95", "::fffe:0:0/95")] {
            assert_eq!(text.parse::<Network>(), Err(NetworkError::Ambiguous(meant.parse().unwrap())));
        }
    }

    #[test]
    fn a_network_contains_only_addresses_of_its_family() {
        for (network, inside, outside) in [
            ("192.0.2.128/25", "192.0.2.255", "192.0.2.127"),
            ("192.0.2.7", "::ffff:192.0.2.7", "::192.0.2.7"),
            ("0.0.0.0/0", "255.255.255.255", "::"),
            ("::/0", "2001:db8::1", "::ffff:192.0.2.7"),
            ("2001:db8::/127", "2001:db8::1", "2001:db8::2"),
        ] {
            let contains = |address: &str| network.parse::<Network>().unwrap().contains(address.parse().unwrap());
            assert!(contains(inside) && !contains(outside), "{network}");
        }
    }
}
