//! Findings about volume trees that are near a limit which their clones share.

use super::{Code, Finding, Noun, Observations};
use crate::{
    planner::flatten::{Obstacle, TreeLoad},
    state::{limits::MAX_TREE_VOLUMES, model::VolumeTree},
};

pub(super) fn finding(seen: &Observations<'_>, tree: &VolumeTree) -> Option<Finding> {
    let state = seen.state;
    let load = TreeLoad::of(seen.state, tree)?;
    let (volume, used, limit, of) = match load.deep.first().filter(|_| load.volumes < MAX_TREE_VOLUMES) {
        Some((volume, depth)) => (*volume, *depth, load.max_depth, "stacked layers"),
        None => (
            state.snapshots().volumes_of_tree(tree.id).next()?,
            load.volumes,
            MAX_TREE_VOLUMES,
            "volumes, snapshots and clones in its tree",
        ),
    };
    let object = Noun::Volume.named(&volume.name);
    let cause = format!("it has {used} of {limit} {of}");
    let finding = match used >= limit {
        true => Finding::warning(Code::LimitReached, object, format!("{cause}, which blocks snapshots and clones")),
        false => Finding::notice(Code::LimitNear, object, cause),
    };
    if !load.needs_flatten(state, tree) {
        return Some(finding.with_remedy(match volume.snapshot_of {
            Some(_) => "delete snapshots that it builds on; a writable snapshot is not flattened by itself",
            None => {
                "delete some of its snapshots; a flatten would save only a few layers, and starts only at the limit"
            }
        }));
    }
    Some(match tree.moving.is_none().then(|| load.group(state, tree, seen.devices)) {
        Some(Err(why @ Obstacle::Uncounted)) => finding.with_remedy(format!("wait for a flatten; {why}")),
        Some(Err(why)) => finding.with_remedy(format!(
            "delete clones or run `pflex volume flatten`; that does not happen by itself because {why}"
        )),
        Some(Ok(_)) | None => finding.with_remedy("wait while clones are flattened; see `pflex volume moves`"),
    })
}
