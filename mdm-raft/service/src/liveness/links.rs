//! Words for links and their ends, in findings and events.

use pflex_links::{Fault, LinkEnd, State as LinkState};
use pflex_mdm_core::{
    health::{Noun, Object},
    state::State,
};

/// Further peers are counted.
const MAX_NAMED: usize = 4;

/// Returns a process's kind and name, like `sds sds1`, unless it was removed.
pub(crate) fn label(state: &State, node: LinkEnd) -> Option<Object> {
    Some(match node {
        LinkEnd::Client(id) => Noun::Sdc.named(&state.sdc(id)?.name),
        LinkEnd::Server(id) => Noun::Sds.named(&state.sds(id)?.name),
        LinkEnd::Mdm(id) => Noun::Mdm.named(format!("mdm{id}")),
    })
}

/// Describes a process's links to these peers by the worst of their faults.
pub(crate) fn describe_peers(state: &State, peers: &[(LinkEnd, Fault)]) -> String {
    let mut names: Vec<_> =
        peers.iter().filter_map(|(peer, _)| label(state, *peer)).map(String::from).take(MAX_NAMED).collect();
    names.extend((peers.len() > MAX_NAMED).then(|| format!("{} more", peers.len() - MAX_NAMED)));
    let last = names.pop().unwrap_or_default();
    let names = if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) };
    let (links, are, s) = if peers.len() == 1 { ("link", "is", "s") } else { ("links", "are", "") };
    let worst = peers.iter().map(|(_, fault)| (fault.is_current, fault.state, fault.loss_percent)).max();
    let fault = match worst {
        Some((true, LinkState::Down, _)) => format!("{are} down"),
        Some((true, LinkState::DropsLarge, _)) => format!("drop{s} large packets (check the MTU)"),
        Some((true, LinkState::Lossy, percent)) => format!("lose{s} packets ({percent} % of the probes)"),
        Some((true, LinkState::Good, _) | (false, ..)) | None => format!("failed lately, and {are} not yet trusted"),
    };
    format!("its {links} to {names} {fault}")
}
