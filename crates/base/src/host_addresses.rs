//! The addresses of a host on several networks. Configurations, flags and messages write each as `HOST` or `HOST=USE`.

use std::{fmt, net::Ipv6Addr, str::FromStr};

use crate::endpoint::Endpoint;

/// The configuration key that lists a host's addresses.
pub const NETWORKS: &str = "networks";
/// The most networks that a host may have.
pub const MAX_ADDRESSES: usize = 4;

pflex_proto::spelled! {
    /// The traffic for which an address is meant.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum AddressUse {
        /// Any traffic.
        All = "all",
        /// The traffic of clients. Servers use it only while no replication network works.
        Clients = "clients",
        /// The traffic between servers. Clients never use it.
        Replication = "replication",
    }
}

/// One address of a host, without a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostAddress {
    /// A host name or an IP address; an IPv6 address is in brackets.
    pub host: String,
    /// The traffic for which it is meant.
    pub usage: AddressUse,
}

/// The addresses of one host. The first is the one that its daemons advertise. Empty if none are configured.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostAddresses(Vec<HostAddress>);

impl FromStr for HostAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, word) = text.split_once('=').unwrap_or((text, AddressUse::All.as_str()));
        let usage = AddressUse::from_word(word).ok_or("after `=`, give clients, replication or all")?;
        let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
        match format!("{host}:1").parse::<Endpoint>() {
            Ok(_) if !host.contains(char::is_whitespace) => Ok(Self { host, usage }),
            Ok(_) | Err(_) => Err("give a host name or an IP address, without a port".to_owned()),
        }
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.usage {
            AddressUse::All => f.write_str(&self.host),
            AddressUse::Clients | AddressUse::Replication => write!(f, "{}={}", self.host, self.usage.as_str()),
        }
    }
}

impl HostAddresses {
    /// Validates a list.
    ///
    /// # Errors
    /// What is wrong with the list.
    pub fn new(addresses: Vec<HostAddress>) -> Result<Self, String> {
        let Some(first) = addresses.first() else { return Ok(Self::default()) };
        if addresses.len() > MAX_ADDRESSES {
            return Err(format!("a host has at most {MAX_ADDRESSES} addresses"));
        }
        if first.usage == AddressUse::Replication {
            return Err(format!("{first} cannot be the first address, at which clients find the host"));
        }
        if addresses.iter().all(|address| address.usage == AddressUse::Clients) && addresses.len() > 1 {
            return Err("no address is left for replication".to_owned());
        }
        let is_local = |host: &str| Endpoint::new(host, 0).is_local();
        for (index, HostAddress { host, .. }) in addresses.iter().enumerate() {
            if Endpoint::new(host, 0).is_wildcard() || (is_local(host) && !is_local(&first.host)) {
                return Err(format!("other hosts cannot reach {host}"));
            }
            if addresses[..index].iter().any(|earlier| earlier.host == *host) {
                return Err(format!("{host} is listed twice"));
            }
        }
        Ok(Self(addresses))
    }

    /// Parses and validates a list.
    ///
    /// # Errors
    /// What is wrong with the list.
    pub fn parse(texts: &[impl AsRef<str>]) -> Result<Self, String> {
        let parse = |text: &str| text.parse::<HostAddress>().map_err(|why| format!("{text}: {why}"));
        Self::new(texts.iter().map(|text| parse(text.as_ref())).collect::<Result<_, _>>()?)
    }

    /// Returns the addresses in their order.
    pub fn as_slice(&self) -> &[HostAddress] {
        &self.0
    }

    /// Returns whether the host is on more than one network.
    pub const fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the list as it is written and sent: empty unless there are several addresses.
    pub fn to_texts(&self) -> Vec<String> {
        self.0.iter().filter(|_| self.are_several()).map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_written_as_it_was_read_or_refused_with_the_reason() {
        let parse = |text: &str| HostAddresses::parse(&Vec::from_iter(text.split(',')));
        let list = parse("node1=clients,fd00::1=replication,10.0.0.1=all").unwrap();
        assert_eq!(list.to_texts(), ["node1=clients", "[fd00::1]=replication", "10.0.0.1"]);
        assert_eq!(HostAddresses::parse(&list.to_texts()), Ok(list));
        for (text, why) in [
            ("a,b,c,d,e", "at most 4"),
            ("a=replication,b", "cannot be the first"),
            ("a=clients,b=clients", "left for replication"),
            ("a,127.0.0.2", "cannot reach"),
            ("a,0.0.0.0", "cannot reach"),
            ("a,a=replication", "twice"),
            ("a,b=servers", "give clients"),
            ("a,b:9700", "without a port"),
            ("a,b\nc", "without a port"),
        ] {
            assert!(parse(text).unwrap_err().contains(why), "{text}");
        }
    }
}
