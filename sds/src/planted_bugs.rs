//! A deliberate bug, with which a test shows that the chaos run would find an overload that costs replicas.
//!
//! It needs the `planted-bugs` feature, which only dev-dependencies enable, and `PLANTED_SDS_BUG=no-flow-control`.

use std::sync::LazyLock;

/// Whether a device orders all writes that arrive, and judges its peers by their latency alone.
pub(crate) fn has_no_flow_control() -> bool {
    static IS_SET: LazyLock<bool> =
        LazyLock::new(|| std::env::var("PLANTED_SDS_BUG").is_ok_and(|bug| bug == "no-flow-control"));
    cfg!(feature = "planted-bugs") && *IS_SET
}
