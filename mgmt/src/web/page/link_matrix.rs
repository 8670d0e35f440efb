//! The network links as a matrix of nodes, in which a dead node is one column and a bad cable a cross.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::{
    display::names::{natural_order, without_repeated_kind},
    mdm::MdmError,
};
use pflex_proto::pb::{Link, LinksRequest, ListRequest, NodeRow};

use super::object_detail::or_error;
use crate::{
    formatting,
    login::Viewer,
    web::lists::{MAX_LINKS, rows::link_tone, table::Tone},
};

/// The most rows, and the most columns. Those with the most faults are kept.
const MAX_ENDS: usize = 32;

pub(super) async fn section(viewer: &Viewer) -> Markup {
    or_error(fetch(viewer).await)
}

async fn fetch(viewer: &Viewer) -> Result<Markup, MdmError> {
    let request = LinksRequest { limit: MAX_LINKS, ..Default::default() };
    let links = mdm_read!(viewer.caller, Insight.links(request))?.links;
    let nodes = mdm_read!(viewer.caller, Nodes.list(ListRequest::default()))?.nodes;
    Ok(matrix(&links, &nodes))
}

fn matrix(links: &[Link], nodes: &[NodeRow]) -> Markup {
    // On the loopback all daemons share one node, so each stands for itself.
    let mut node_of = BTreeMap::new();
    for node in nodes.iter().filter(|node| !node.address.is_empty()) {
        node_of.extend(node.daemons.iter().map(|it| (format!("{} {}", it.kind_word(), it.name), &node.name)));
    }
    let end = |daemon: &str| node_of.get(daemon).map_or_else(|| without_repeated_kind(daemon), |it| (*it).clone());
    let badness =
        |link: &Link| (link_tone(link) == Tone::Bad, link_tone(link) != Tone::Good, link.loss_percent(), link.rtt_us);
    let mut cells = BTreeMap::<(String, String), &Link>::new();
    for link in links {
        let worst = cells.entry((end(&link.from), end(&link.to))).or_insert(link);
        if badness(link) > badness(worst) {
            *worst = link;
        }
    }
    let (rows, more_rows) = axis(cells.iter().map(|((from, _), link)| (from, *link)));
    let (columns, more_columns) = axis(cells.iter().map(|((_, to), link)| (to, *link)));
    html! { @if !cells.is_empty() {
        div.scroll.matrix tabindex="0" role="region" aria-label="Matrix of links" { table {
            thead { tr { th scope="col" { "From ↓ to →" } @for to in &columns { th scope="col" { (to) } } } }
            tbody { @for from in &rows { tr {
                th scope="row" { (from) }
                @for to in &columns { (cell(cells.get(&(from.clone(), to.clone())).copied())) }
            } } }
        } }
        p.hint {
            "Each cell has the worst link between the daemons of two nodes: its round trip, or its fault."
            @if more_rows + more_columns > 0 {
                " " (more_rows) " rows and " (more_columns) " columns with fewer faults are left out."
            }
        }
    } }
}

/// Returns the names along one side, and how many are left out.
fn axis<'a>(cells: impl Iterator<Item = (&'a String, &'a Link)>) -> (Vec<String>, usize) {
    let mut faults = BTreeMap::<&String, usize>::new();
    for (name, link) in cells {
        *faults.entry(name).or_default() += usize::from(link_tone(link) != Tone::Good);
    }
    let ranked: BTreeSet<_> = faults.iter().map(|(name, count)| (std::cmp::Reverse(*count), *name)).collect();
    let mut names: Vec<_> = ranked.into_iter().take(MAX_ENDS).map(|(_, name)| name.clone()).collect();
    names.sort_by(|a, b| natural_order(a, b));
    (names, faults.len().saturating_sub(MAX_ENDS))
}

fn cell(link: Option<&Link>) -> Markup {
    let Some(link) = link else { return html! { td {} } };
    let tone = link_tone(link);
    let text = match link.rtt_us.filter(|_| tone == Tone::Good) {
        Some(us) => formatting::latency(us.into()),
        None => link.state_label().to_owned(),
    };
    let title = format!("{} to {}: {} % loss", link.from, link.to, link.loss_percent());
    html! { td class=(tone.class()) title=(title) { (text) } }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ComponentKind, LinkState, NodeDaemon};

    use super::*;

    fn link(from: &str, to: &str, state: LinkState) -> Link {
        Link { from: from.into(), to: to.into(), state: state.into(), ..Default::default() }
    }

    #[test]
    fn the_daemons_of_a_node_share_a_cell_that_shows_their_worst_link() {
        let nodes = ["a", "b"].map(|name| {
            let daemon =
                |kind: ComponentKind| NodeDaemon { kind: kind.into(), name: name.into(), ..Default::default() };
            let daemons = [ComponentKind::Sds, ComponentKind::Sdc].map(daemon).into();
            NodeRow { name: format!("node-{name}"), address: name.into(), daemons, ..Default::default() }
        });
        let links = [link("sds a", "sds b", LinkState::Ok), link("sdc a", "sds b", LinkState::Down)];
        let page = matrix(&links, &nodes).into_string();
        assert!(page.matches("<td").count() == 1 && page.contains(">node-b<") && page.contains(">down<"), "{page}");
    }

    #[test]
    fn a_large_matrix_keeps_its_faults() {
        let mut links = Vec::from_iter((0..99).map(|n| link(&format!("sdc a{n}"), "sds s", LinkState::Ok)));
        links.push(link("sdc z", "sds s", LinkState::Down));
        let page = matrix(&links, &[]).into_string();
        assert!(page.matches("<td").count() == MAX_ENDS && page.contains(">down<"), "{page}");
    }
}
