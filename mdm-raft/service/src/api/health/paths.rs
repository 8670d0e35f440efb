//! The findings about network paths that processes avoid.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_common::{
    host_addresses::{HostAddress, HostAddresses},
    networks::MAX_PATH_REPORTS,
};
use pflex_links::State as LinkState;
use pflex_mdm_core::{
    health::{Code, Finding, Object, Severity},
    state::State,
};
use pflex_proto::pb::PathReport;

use crate::liveness::Reports;

/// Three report intervals. A process that has been silent for longer has another finding.
const MAX_AGE: Duration = Duration::from_secs(30);
/// That of a host name.
const MAX_ADDRESS_BYTES: usize = 253;
/// Further addresses are counted.
const MAX_NAMED: usize = 6;

/// Bounds and sanitizes a process's report.
pub(super) fn bounded(paths: Vec<PathReport>) -> Vec<PathReport> {
    let is_host = |text: &str| {
        text.len() <= MAX_ADDRESS_BYTES && !text.contains(char::is_control) && text.parse::<HostAddress>().is_ok()
    };
    let valid =
        paths.into_iter().filter(|path| is_host(&path.remote) && (path.local.is_empty() || is_host(&path.local)));
    valid.take(MAX_PATH_REPORTS).collect()
}

/// Returns one finding for each kind of fault.
pub(super) fn findings(state: &State, reports: &Reports) -> Vec<Finding> {
    let mut owners = BTreeMap::new();
    let mut faults = BTreeMap::new();
    for (reporter, path) in reports.paths(MAX_AGE) {
        let Some(reporter) = state.component_label(reporter) else { continue };
        let local = if path.local.is_empty() { reporter.to_string() } else { path.local.clone() };
        owners.insert(local.clone(), reporter);
        let kind = LinkState::from(path.state());
        let mut ends = [local, path.remote];
        ends.sort();
        let worst = faults.entry(ends).or_insert((kind, path.for_ms));
        *worst = (kind, path.for_ms).max(*worst);
    }
    if faults.is_empty() {
        return Vec::new();
    }
    // An address stands for its server, which gives its node the name.
    for (component, registration) in Vec::from_iter(state.nodes().with_networks()).into_iter().rev() {
        for address in HostAddresses::parse(&registration.networks).unwrap_or_default().as_slice() {
            owners.extend(state.component_label(component).map(|owner| (address.host.clone(), owner)));
        }
    }
    let finding = |kind: LinkState| {
        let faults = || faults.iter().filter(|(_, (other, _))| *other == kind);
        let age = Duration::from_millis(faults().map(|(_, (_, for_ms))| *for_ms).max()?);
        Some(finding(kind, &Vec::from_iter(faults().map(|(ends, _)| ends)), &owners).with_age(age))
    };
    [LinkState::Down, LinkState::DropsLarge, LinkState::Lossy, LinkState::Good]
        .into_iter()
        .filter_map(finding)
        .collect()
}

/// Blames the address that is an end of all paths, and otherwise the network.
fn finding(kind: LinkState, paths: &[&[String; 2]], owners: &BTreeMap<String, Object>) -> Finding {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    // A host that has lost its address also fails to reach itself.
    paths.iter().copied().flat_map(BTreeSet::from_iter).for_each(|end| *counts.entry(end).or_default() += 1);
    let mut ends = Vec::from_iter(counts.keys().copied());
    ends.sort_by_key(|end| Reverse(counts[end]));
    let (is, s) = if paths.len() == 1 { ("is", "s") } else { ("are", "") };
    let fault = match kind {
        LinkState::Down => format!("{is} down"),
        LinkState::DropsLarge => format!("drop{s} large packets (check the MTU)"),
        LinkState::Lossy => format!("lose{s} packets"),
        LinkState::Good => format!("failed lately, and {is} not yet trusted"),
    };
    let related: BTreeSet<_> = ends.iter().filter_map(|end| owners.get(*end)).cloned().collect();
    let blamed = owners.get(ends[0]).filter(|_| paths.len() > 1 && counts[ends[0]] == paths.len());
    let (object, which) = match blamed {
        Some(owner) => (owner.clone(), format!("the paths from {} to {}", ends[0], list(&ends[1..]))),
        None if paths.len() == 1 => (Object::CLUSTER, format!("the path between {}", list(&ends))),
        None => (Object::CLUSTER, format!("{} paths between {}", paths.len(), list(&ends))),
    };
    let severity = if kind == LinkState::Good { Severity::Info } else { Severity::Warning };
    let related = related.into_iter().filter(|other| *other != object).collect();
    Finding {
        related,
        ..Finding::new(Code::PathAvoided, severity, object, format!("{which} {fault}; another network is used"))
    }
}

fn list(addresses: &[&String]) -> String {
    let mut names = Vec::from_iter(addresses.iter().take(MAX_NAMED).map(ToString::to_string));
    names.extend((addresses.len() > MAX_NAMED).then(|| format!("{} more", addresses.len() - MAX_NAMED)));
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::health::Noun;

    use super::*;

    #[test]
    fn a_cable_is_blamed_on_its_host_and_a_switch_on_none() {
        let owners = BTreeMap::from(["a", "b", "c"].map(|host| (host.to_owned(), Noun::Sds.named(host))));
        let describe = |paths: &[[&str; 2]]| {
            let paths = Vec::from_iter(paths.iter().map(|ends| ends.map(ToOwned::to_owned)));
            let found = finding(LinkState::Down, &Vec::from_iter(&paths), &owners);
            format!("{}: {}", found.object, found.cause.trim_end_matches("; another network is used"))
        };
        assert_eq!(describe(&[["a", "b"]]), "cluster: the path between a and b is down");
        assert_eq!(describe(&[["a", "b"], ["b", "c"]]), "sds b: the paths from b to a and c are down");
        assert_eq!(describe(&[["a", "b"], ["b", "b"], ["b", "c"]]), "sds b: the paths from b to a and c are down");
        assert_eq!(describe(&[["a", "b"], ["a", "c"], ["b", "c"]]), "cluster: 3 paths between a, b and c are down");
    }
}
