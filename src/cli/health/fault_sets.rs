//! The part of `pflex status` that says which fault sets the cluster can lose.

use pflex_common::display::names::format_names;
use pflex_proto::pb::FaultSetLoss;

use crate::output::Value;

/// Completes "survives ...". `None` for a cluster without fault sets.
pub(super) fn summary(losses: &[FaultSetLoss]) -> Option<String> {
    let names = |may: bool| Vec::from_iter(losses.iter().filter(|it| may_fail(it) == may).map(|it| it.name.as_str()));
    Some(match (names(true), names(false)) {
        _ if losses.is_empty() => return None,
        (_, needed) if needed.is_empty() => format!("the loss of any one fault set, of {}", losses.len()),
        (spare, _) if spare.is_empty() => "the loss of no fault set".to_owned(),
        (spare, needed) => format!("the loss of one of {}; not of {}", format_names(&spare), format_names(&needed)),
    })
}

pub(super) fn value(loss: &FaultSetLoss) -> Value {
    Value::Object(vec![
        ("name", (&loss.name).into()),
        ("may_fail", may_fail(loss).into()),
        ("ends_quorum", loss.ends_quorum.into()),
        ("blocked_pools", Value::List(loss.blocked_pools.iter().map(Value::from).collect())),
    ])
}

fn may_fail(loss: &FaultSetLoss) -> bool {
    !loss.ends_quorum && loss.blocked_pools.is_empty()
}
