//! Lists the chunks whose replicas differ.

use pflex_mdm_core::state::{
    State,
    model::{Difference, Volume},
};
use pflex_proto::{ids::VtreeId, pb, sizes_and_chunk_to_pg::CHUNK_SIZE};
use tonic::Status;

use crate::api::error;

/// Keeps a page below 2 MiB, even if every second block differs.
const PAGE_ROWS: usize = 1_024;

pub(in crate::api) fn page(
    state: &State,
    request: &pb::ListDifferencesRequest,
) -> Result<pb::ListDifferencesReply, Status> {
    let named = match request.volume.as_str() {
        "" => None,
        name => {
            let volume = state.volume_by_name(&state.resolve(pb::EntityKind::Volume, name));
            Some(volume.ok_or_else(|| error::not_found("volume", name))?)
        }
    };
    let (vtree, index) = match (named, request.after_vtree_id) {
        (Some(volume), 0) => (VtreeId(volume.vtree.get().saturating_sub(1)), u64::MAX),
        (_, vtree) => (VtreeId(vtree), request.after_offset_bytes / u64::from(CHUNK_SIZE)),
    };
    let after = state.verification().differences_after(vtree, index);
    let mut rest = after.take_while(|difference| named.is_none_or(|volume| volume.vtree == difference.vtree));
    let rows: Vec<&Difference> = rest.by_ref().take(PAGE_ROWS).collect();
    let mut differences = Vec::new();
    for of_tree in rows.chunk_by(|one, next| one.vtree == next.vtree) {
        let volume = named.or_else(|| state.verification().first_volume_of(of_tree[0].vtree));
        differences.extend(of_tree.iter().map(|difference| message(state, volume, difference)));
    }
    Ok(pb::ListDifferencesReply { differences, more: rest.next().is_some() })
}

fn message(state: &State, volume: Option<&Volume>, difference: &Difference) -> pb::Difference {
    let keeping = difference.keep.and_then(|device| state.sds(state.device(device)?.sds));
    pb::Difference {
        vtree_id: difference.vtree.get(),
        volume: volume.map(|volume| volume.name.clone()).unwrap_or_default(),
        offset_bytes: difference.offset(),
        ranges: difference.ranges(),
        pg: Some(difference.pg.into()),
        servers: state.verification().servers_of(difference.pg).map(str::to_owned).collect(),
        keeping: keeping.map(|sds| sds.name.clone()).unwrap_or_default(),
    }
}
