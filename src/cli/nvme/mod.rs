//! The commands of NVMe/TCP: `pflex host` and `pflex gateway`.

pub(super) mod gateway;
pub(super) mod host;
