//! Parses LIST_META_CONTEXT and SET_META_CONTEXT, and matches their queries to metadata contexts.

use bytes::{Buf, BytesMut};
use pflex_proto::ids::VolumeId;

use super::string;
use crate::nbd::protocol_constants::{BASE_ALLOCATION, SINCE, option};

/// The namespace of the NBD metadata context `base:allocation`.
const BASE: &str = "base:";

/// An NBD request to list or select the metadata contexts (kinds of block status) of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaRequest {
    /// The export whose metadata contexts the NBD client lists or selects; empty means the default export.
    pub name: String,
    /// `true` for the NBD option SET_META_CONTEXT, `false` for LIST_META_CONTEXT.
    pub(super) is_set: bool,
    /// Whether the NBD client's metadata context queries match `base:allocation`.
    pub(super) matches_allocation: bool,
    /// The base snapshot for changed-block queries, named by the first query for `pflex:since:`.
    pub since: Option<String>,
    /// The id of the base snapshot for changed-block queries, once it has been looked up.
    pub base: Option<VolumeId>,
}

/// Parses the option data: a length-prefixed export name, then a count and that many queries, with no trailing bytes.
/// Returns `None` if the data is malformed.
///
/// A query with an unknown namespace or leaf name matches nothing. So does a query without a namespace: the
/// specification allows refusing it, but other servers accept it.
pub(super) fn parse(kind: u32, data: &mut BytesMut) -> Option<MetaRequest> {
    let is_set = kind == option::SET_META_CONTEXT;
    let name = length_prefixed_string(data)?;
    let count = data.try_get_u32().ok()?;
    // With no queries, NBD's LIST_META_CONTEXT returns all contexts and SET_META_CONTEXT selects none.
    let mut matches_allocation = count == 0 && !is_set;
    let mut since = None;
    for _ in 0..count {
        let query = length_prefixed_string(data)?;
        // The `base:` wildcard is valid only for NBD's LIST_META_CONTEXT, not for SET_META_CONTEXT.
        matches_allocation |= query == BASE_ALLOCATION || (query == BASE && !is_set);
        since = since.or_else(|| query.strip_prefix(SINCE).map(str::to_owned));
    }
    data.is_empty().then_some(MetaRequest { name, is_set, matches_allocation, since, base: None })
}

fn length_prefixed_string(data: &mut BytesMut) -> Option<String> {
    let length = data.try_get_u32().ok()? as usize;
    if length > data.len() {
        return None;
    }
    string(&data.split_to(length))
}
