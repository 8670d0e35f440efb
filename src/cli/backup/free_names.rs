//! Names for restored claims. A deleted claim's scheduled snapshots stay, and keep its volume's name reserved.

use std::collections::{BTreeSet, HashMap};

use pflex_admin::mdm_read;
use pflex_proto::pb::ListRequest;

use crate::{
    base::error::Failure,
    connection::session::{Freshness, Session},
};

/// Replaces each new name that only the snapshots of a deleted volume hold.
pub(super) async fn avoid_reserved(session: &Session, names: &mut HashMap<String, String>) -> Result<(), Failure> {
    let reply =
        mdm_read!(session, "list volumes", Freshness::Linearizable, Admin.list_volumes(ListRequest::default()))?;
    let existing = reply.volumes.iter().map(|volume| volume.name.as_str()).collect();
    for name in names.values_mut() {
        let free = unreserved(name, &existing);
        if free != *name {
            eprintln!("snapshots of the deleted volume {name} reserve its name; restoring it as {free}");
            *name = free;
        }
    }
    Ok(())
}

/// The result may name an existing volume, so that a repeated restore is refused and makes no second copy.
fn unreserved(wanted: &str, existing: &BTreeSet<&str>) -> String {
    let is_reserved = |name: &str| {
        let prefix = format!("{name}@");
        !existing.contains(name) && existing.range(prefix.as_str()..).next().is_some_and(|it| it.starts_with(&prefix))
    };
    // The suffix must fit into the 63 bytes of a name.
    let mut candidates = std::iter::once(wanted.to_owned()).chain((2..).map(|n: u32| format!("{wanted:.56}-{n}")));
    candidates.find(|name| !is_reserved(name)).expect("only finitely many names are reserved")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_orphaned_snapshots_hold_is_replaced() {
        let long = format!("{}@daily.1", "x".repeat(63));
        let existing = ["live", "live@daily.1", "gone@daily.1", "gone-2@daily.2", "gone-3", &long].into();
        assert_eq!(["new", "live", "gone"].map(|name| unreserved(name, &existing)), ["new", "live", "gone-3"]);
        assert_eq!(unreserved(&long[..63], &existing), format!("{}-2", &long[..56]));
    }
}
