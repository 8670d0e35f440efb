//! The snapshots and clones of a volume as a tree, on its page. Each of them is itself a volume with its own page.

use std::collections::HashSet;

use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::{
    ids::VtreeId,
    internal_volume::is_internal,
    layer_tree::Tree,
    pb::{ListRequest, Schedule, SnapshotsRequest, Volume},
};

use super::{mappings_section::link, row_menu::RowMenu, snapshot_lineage::Lineage};
use crate::{
    cluster::ClusterPoll,
    formatting,
    login::Viewer,
    web::lists::{List, table::time},
};

/// Maximum rows of the tree: all snapshots of one volume fit, but an image may have thousands of clones.
const MAX_ROWS: usize = 300;
/// Deeper rows are not indented further, so that their names stay visible.
const MAX_INDENT: usize = 8;

/// What a volume's page shows of its snapshot tree.
pub(crate) struct SnapshotTree {
    /// Entries for the page's facts: origin, schedule and protection.
    pub(crate) facts: Markup,
    pub(crate) section: Markup,
}

pub(crate) async fn render(volume: &Volume, viewer: &Viewer, poll: &ClusterPoll) -> Result<SnapshotTree, MdmError> {
    let members = members(volume, viewer, poll).await?;
    let schedules = schedules(volume, viewer).await?;
    let plain = Tree::new();
    let known = poll.map.trees.get(&VtreeId(volume.vtree_id));
    let lineage = Lineage::new(&members, known.map_or(&plain, |tree| &*tree.layers));
    let rows = lineage.around(volume);
    let facts = html! {
        @if let Some(parent) = lineage.parent(volume) { div {
            dt { @if volume.snapshot_of == 0 { "Clone of" } @else { "Snapshot of" } }
            dd { (link(List::Volumes, &parent.name)) }
        } }
        div { dt { "Schedule" } dd { (schedule(volume, &schedules).unwrap_or_else(|| html! { "none" })) } }
        @if let Some(until) = protected_until(volume) { div { dt { "Protected until" } dd { (time(until)) } } }
    };
    let shown = rows.iter().take(MAX_ROWS);
    let menus: Vec<_> = shown.map(|(_, member)| menu(member, lineage.parent(member), viewer)).collect();
    let has_menus = menus.iter().any(|menu| !menu.is_empty());
    let section = html! {
        h2 { "Snapshots and clones" }
        @if rows.len() == 1 { p.hint { "No snapshots or clones." } } @else {
            div.list.tree { div.scroll tabindex="0" role="region" aria-label="Snapshots and clones" { table {
                thead { tr {
                    @for title in ["Name", "Kind", "Created"] { th scope="col" { (title) } }
                    @for title in ["Size", "Reclaimable"] { th.number scope="col" { (title) } }
                    @for title in ["Protected until", "Schedule"] { th scope="col" { (title) } }
                    @if has_menus { (RowMenu::heading()) }
                } }
                tbody { @for ((depth, member), menu) in rows.iter().zip(&menus) {
                    @let parent = lineage.parent(member);
                    @let is_own = member.id == volume.id;
                    tr aria-current=[is_own.then_some("true")] data-depth=(depth) {
                        td.name {
                            @for _ in 0..MAX_INDENT.min(*depth) { span.branch {} }
                            @if is_own { b { (member.name) } } @else { (link(List::Volumes, &member.name)) }
                        }
                        td data-title="Kind" {
                            (kind(member, parent.is_some()))
                            @if let Some(parent) = parent { span.hidden { " of " (parent.name) } }
                        }
                        td data-title="Created" { (time(member.created_at_ms)) }
                        td.number data-title="Size" { (formatting::size(member.size_bytes)) }
                        td.number data-title="Reclaimable" {
                            @if let Some(bytes) = member.reclaimable_bytes { (formatting::size(bytes)) }
                        }
                        td data-title="Protected until" { @if let Some(ms) = protected_until(member) { (time(ms)) } }
                        td data-title="Schedule" { @if let Some(link) = schedule(member, &schedules) { (link) } }
                        @if has_menus { (menu.cell(&member.name)) }
                    }
                } }
            } } }
            @if rows.len() > MAX_ROWS { p.hint { (rows.len() - MAX_ROWS) " more; a snapshot's page shows its clones." } }
        }
    };
    Ok(SnapshotTree { facts, section })
}

/// Returns the volumes of `volume`'s tree. Its own snapshots come from the MDM, so that the page shows an action's
/// result at once. The others come from the cluster map, which saves listing every volume for each refresh.
async fn members(volume: &Volume, viewer: &Viewer, poll: &ClusterPoll) -> Result<Vec<Volume>, MdmError> {
    // A volume's snapshots always fit into one reply.
    let request = SnapshotsRequest { volume: volume.name.clone(), ..Default::default() };
    let mut members = mdm_read!(viewer.caller, Snapshots.list(request))?.snapshots;
    members.push(volume.clone());
    let fresh: HashSet<_> = members.iter().map(|member| member.id).collect();
    let records = poll.map.volumes.of_tree(VtreeId(volume.vtree_id)).filter_map(|info| info.layers.record.as_deref());
    let records = records.filter(|record| viewer.project.as_ref().is_none_or(|own| own.name == record.project));
    let others = records.filter(|it| it.snapshot_of != volume.id && !is_internal(&it.name));
    // Only the MDM's lists tell whether a snapshot still belongs to the schedule that took it.
    members.extend(others.filter(|it| !fresh.contains(&it.id)).map(|it| Volume { policy_id: 0, ..it.clone() }));
    Ok(members)
}

/// Returns the schedules of `volume`'s tree.
async fn schedules(volume: &Volume, viewer: &Viewer) -> Result<Vec<Schedule>, MdmError> {
    let request = ListRequest { stale: false, name: volume.name.clone(), brief: false };
    Ok(mdm_read!(viewer.caller, Snapshots.list_schedules_of_tree(request))?.schedules)
}

const fn kind(volume: &Volume, has_parent: bool) -> &'static str {
    match (volume.snapshot_of != 0, volume.frozen) {
        (true, true) => "snapshot",
        (true, false) => "writable snapshot",
        (false, true) => "standby volume",
        (false, false) if has_parent => "clone",
        (false, false) => "volume",
    }
}

fn protected_until(volume: &Volume) -> Option<u64> {
    Some(volume.protected_until_ms).filter(|until| *until > formatting::now_ms())
}

/// Links to the schedule that a volume is on, or that took a snapshot.
fn schedule(volume: &Volume, schedules: &[Schedule]) -> Option<Markup> {
    let schedule = schedules.iter().find(|it| it.id == volume.policy_id || it.volumes.contains_key(&volume.id))?;
    Some(html! {
        (link(List::Schedules, &schedule.name))
        @if schedule.paused && !volume.frozen { " " span.state.warning { "paused" } }
    })
}

fn menu(member: &Volume, parent: Option<&Volume>, viewer: &Viewer) -> RowMenu {
    let mut menu = RowMenu::default();
    if !member.frozen {
        menu.add("volumes/snapshot", &member.name, None, viewer);
    }
    menu.add("volumes/clone", &member.name, None, viewer);
    let source = parent.filter(|_| member.snapshot_of != 0);
    let choice = Some(("snapshot", member.name.as_str()));
    if let Some(source) = source.filter(|_| member.frozen) {
        menu.add("volumes/restore", &source.name, choice, viewer);
    }
    match source {
        _ if protected_until(member).is_some() => {}
        Some(source) => menu.add("volumes/delete-snapshot", &source.name, choice, viewer),
        None => menu.add("volumes/delete", &member.name, None, viewer),
    }
    menu
}
