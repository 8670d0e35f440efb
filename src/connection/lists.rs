//! Builds list requests, and picks the one row that a name asks for.

use pflex_proto::pb::ListRequest;

use super::session::Freshness;
use crate::base::error::{Exit, Failure};

/// An MDM list request for all objects of one kind, such as all pools.
pub(crate) fn list_all(freshness: Freshness) -> ListRequest {
    ListRequest { stale: freshness.is_stale(), name: String::new(), brief: false }
}

/// A request for one object; the MDM answers NOT_FOUND if the name is unknown.
pub(crate) fn list_named(freshness: Freshness, name: &str) -> ListRequest {
    ListRequest { stale: freshness.is_stale(), name: name.to_owned(), brief: false }
}

/// Whether an MDM list request asks for a linearizable read or accepts a stale one.
pub(crate) fn freshness(request: &ListRequest) -> Freshness {
    if request.stale { Freshness::Stale } else { Freshness::Linearizable }
}

/// Returns the single row that the MDM listed for an object's name, or a "not found" error if there is none.
pub(crate) fn expect_one<T>(rows: Vec<T>, kind: &str, name: &str) -> Result<T, Failure> {
    // For an empty name the MDM lists every object.
    rows.into_iter().next().filter(|_| !name.is_empty()).ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("{kind} {name} does not exist")).remedy(format!("see `pflex {kind} list`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_name_matches_no_object() {
        assert_eq!(expect_one(vec![1], "volume", "db").ok(), Some(1));
        assert!(expect_one(vec![1, 2], "volume", "").is_err());
    }
}
