//! The commands of NVMe/TCP: `pflex host` and `pflex gateway`.

pub(super) mod gateway;
pub(super) mod host;
pub(super) mod paths;

/// Whether a client is an NVMe host, which has no daemon to ask.
pub(super) fn is_host(sdc: &pflex_proto::pb::Sdc) -> bool {
    sdc.nvme.is_some_and(|role| role.is_host)
}
