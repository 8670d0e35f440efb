//! Which columns a list's page shows, and in which order. Exports and an object's own page have all of them.

use super::List;

/// Returns the keys of the columns that answer the first questions; empty if the page shows all, in their order.
const fn keys(list: List) -> &'static str {
    match list {
        List::Volumes => "name health size_bytes allocated_bytes iops bytes_per_second p99_us pool mapped_to labels",
        List::NODES => "name state used_bytes iops bytes_per_second daemons address fault_set releases",
        List::Pools => {
            "name state fullness used_bytes writable_bytes provisioned_bytes filling_percent nearly_full_percent iops \
             bytes_per_second copies erasure failures_survived overhead labels"
        }
        List::Servers => "name state used_bytes iops bytes_per_second devices joining address version labels",
        List::Devices => {
            "id state server pool used_bytes iops bytes_per_second path model serial disk_health metadata remark labels"
        }
        List::Clients => "name state approved volumes iops bytes_per_second address version labels",
        List::Schedules => "name state secure every_minutes at on time_zone keep next_at volumes failure labels",
        List::Members => "mdm node role state lag address",
        List::Alerts => "id state severity object text raised_at resolved_at acknowledged_by",
        List::BACKUP_TARGETS => "name state url workers encrypted newest_metadata_at problem",
        List::BACKUP_JOBS => "id kind state target volumes done_bytes bytes_per_second created_at problem",
        List::REPLICATIONS => {
            "name role state lag_ms rpo_ms peer volumes done_bytes local_written_bytes peer_written_bytes problem"
        }
        List::PEERS => "name state replications workers addresses pool problem",
        _ => "",
    }
}

/// Returns the positions, in a row, of the cells that the list's page shows.
pub(crate) fn in_list(list: List) -> Vec<usize> {
    let columns = list.columns();
    match keys(list) {
        "" => (0..columns.len()).collect(),
        keys => keys.split(' ').filter_map(|key| columns.iter().position(|column| column.key == key)).collect(),
    }
}

/// Returns the positions of all cells but the name, those of the list's page first.
pub(crate) fn in_facts(list: List) -> Vec<usize> {
    let first = in_list(list);
    let rest = (0..list.columns().len()).filter(|at| !first.contains(at));
    first.iter().copied().chain(rest).filter(|at| *at != 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_a_column_and_the_name_comes_first() {
        for list in List::ALL {
            let shown = in_list(list);
            assert!(keys(list).is_empty() || shown.len() == keys(list).split(' ').count(), "{list:?}");
            assert_eq!((shown[0], in_facts(list).len()), (0, list.columns().len() - 1), "{list:?}");
        }
    }
}
