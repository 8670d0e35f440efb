//! The findings about servers and MDMs whose networks do not match the others'.

use std::collections::BTreeMap;

use pflex_base::host_addresses::{AddressUse, HostAddresses};

use super::{Code, Finding, Object};
use crate::state::State;

/// A copied configuration would otherwise give one warning for each daemon.
const MAX_SHARED_ADDRESSES: usize = 8;

pub(super) fn findings(state: &State) -> Vec<Finding> {
    if state.nodes().with_networks().next().is_none() {
        return Vec::new();
    }
    let daemons = state.nodes().servers_and_mdms().filter_map(|(component, registration)| {
        Some((state.component_label(component)?, HostAddresses::parse(&registration.networks).ok()?))
    });
    compare(&Vec::from_iter(daemons))
}

fn compare(daemons: &[(Object, HostAddresses)]) -> Vec<Finding> {
    let uses = |own: &HostAddresses| Vec::from_iter(own.as_slice().iter().map(|address| address.usage.as_str()));
    let mut counts = BTreeMap::<_, usize>::new();
    let mut holders = BTreeMap::new();
    let mut found = Vec::new();
    for (daemon, own) in daemons.iter().filter(|(_, own)| own.are_several()) {
        *counts.entry(uses(own)).or_default() += 1;
        let first = &own.as_slice()[0].host;
        for address in &own.as_slice()[1..] {
            let (other, host) = *holders.entry(&address.host).or_insert((daemon, first));
            // Probes cannot tell who answers, so such a path seems to work.
            let cause = || format!("its address {} is also that of {other}, on another host", address.host);
            found.extend((host != first).then(|| Finding::warning(Code::NetworksDiffer, daemon, cause())));
        }
    }
    found.truncate(MAX_SHARED_ADDRESSES);
    let Some((usual, _)) = counts.into_iter().max_by_key(|(_, count)| *count) else { return found };
    let mut others = daemons.iter().filter(|(_, own)| uses(own) != usual).map(|(daemon, _)| daemon.clone());
    let Some(daemon) = others.next() else { return found };
    let related = Vec::from_iter(others);
    let more = if related.is_empty() { String::new() } else { format!(", like {} more", related.len()) };
    let is_plain = usual.iter().all(|usage| *usage == AddressUse::All.as_str());
    let kinds = if is_plain { String::new() } else { format!(" ({})", usual.join(", ")) };
    let cause =
        format!("it does not have the usual {} networks{kinds}{more}, so one switch may cut it off", usual.len());
    found.push(Finding { related, ..Finding::notice(Code::NetworksDiffer, daemon, cause) });
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Noun;

    #[test]
    fn a_missing_network_another_use_and_a_shared_address_are_named() {
        let causes = |hosts: &[&str]| {
            let daemon = |(id, text): (usize, &&str)| {
                (Noun::Sds.named(id), HostAddresses::parse(&Vec::from_iter(text.split_whitespace())).unwrap())
            };
            let found = compare(&Vec::from_iter(hosts.iter().enumerate().map(daemon)));
            String::from_iter(found.iter().map(|it| format!("{}: {}", it.object, it.cause)))
        };
        assert_eq!(causes(&["a x", "a x", "b y"]), "");
        assert!(
            causes(&["a x", "", "c z", "d w=replication"])
                .starts_with("sds 1: it does not have the usual 2 networks, like 1")
        );
        assert_eq!(causes(&["a x", "b x"]), "sds 1: its address x is also that of sds 0, on another host");
        let copies = Vec::from_iter((0..20).map(|host| format!("h{host} x")));
        let named = causes(&Vec::from_iter(copies.iter().map(String::as_str)));
        assert_eq!(named.matches("is also").count(), MAX_SHARED_ADDRESSES);
    }
}
