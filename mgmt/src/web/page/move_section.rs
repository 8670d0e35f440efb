//! The progress of a volume's move to another pool, or of a clone's flatten, on its page.

use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_proto::pb::{ShowMoveRequest, TreeMoveStatus, VolumeUsageRequest};

use super::mappings_section::link;
use crate::{formatting, login::Viewer, web::lists::List};

/// Renders the running move of a volume; `None` if there is none, or if the MDM cannot tell.
pub(crate) async fn section(volume: &str, viewer: &Viewer) -> Option<Markup> {
    let shown = mdm_read!(viewer.caller, Relocation.show_move(ShowMoveRequest { volume: volume.into() })).ok()?;
    let moving = shown.moving?;
    let is_flatten = moving.to_pool == shown.pool;
    let usage = mdm_read!(viewer.caller, Snapshots.usage(VolumeUsageRequest { volume: volume.into() })).ok();
    // The snapshots in a clone's tree mostly belong to its origin, and a flatten does not copy those.
    let total = usage
        .filter(|usage| usage.complete)
        .map(|usage| usage.written_bytes.saturating_add(if is_flatten { 0 } else { usage.snapshot_bytes }));
    Some(render(&moving, is_flatten, total))
}

fn render(moving: &TreeMoveStatus, is_flatten: bool, total: Option<u64>) -> Markup {
    // Later rounds copy what was written meanwhile, which the estimate does not cover.
    let total = total.filter(|total| moving.round <= 1 && *total > moving.copied_bytes);
    html! {
        p.moving {
            b { @if is_flatten { "Flattening" } @else { "Moving to pool " (link(List::Pools, &moving.to_pool)) } }
            progress max=[total] value=[total.map(|_| moving.copied_bytes)] aria-label="Copied" {}
            span {
                (formatting::size(moving.copied_bytes))
                @if let Some(total) = total { " of about " (formatting::size(total)) }
                " copied"
                @if moving.round > 1 { "; catching up with new writes (round " (moving.round) ")" }
            }
        }
        @if !moving.trouble.is_empty() { p.notice.bad { "Copying is stalled: " (moving.trouble) "." } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_has_a_value_only_while_the_estimate_holds() {
        let shown = |round, copied_bytes, total| {
            let moving = TreeMoveStatus { to_pool: "fast".into(), round, copied_bytes, ..Default::default() };
            render(&moving, false, total).into_string()
        };
        assert!(shown(1, 25, Some(100)).contains("max=\"100\" value=\"25\""));
        for page in [shown(2, 25, Some(100)), shown(1, 125, Some(100)), shown(1, 25, None)] {
            assert!(page.contains("/pools/fast") && !page.contains("value="), "{page}");
        }
    }
}
