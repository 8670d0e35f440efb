//! Defaults and warnings for changes that are allowed but easily regretted. The command line, the console and its HTTP
//! API all take them from here, so that none of them is less careful than another. Pure.

use pflex_proto::pb::{Access, Pool, PoolRow, Volume};

use crate::display::size::format_size;

/// Maximum number of volumes that one warning names.
const MAX_NAMES: usize = 20;

/// Returns the access mode for a map request that names none: an existing mapping keeps its own.
pub fn default_access(volume: &Volume, sdc_id: u32) -> Access {
    match volume.mappings.iter().find(|mapping| mapping.sdc_id == sdc_id) {
        Some(mapping) => mapping.access(),
        None if volume.frozen => Access::ReadOnly,
        None => Access::ReadWrite,
    }
}

/// The ids of the clients that may write to the volume.
pub fn writers(volume: &Volume) -> impl Iterator<Item = u32> {
    volume.mappings.iter().filter(|mapping| mapping.access() == Access::ReadWrite).map(|mapping| mapping.sdc_id)
}

/// Warns if several clients may write to the volume.
pub fn several_writers(volume: &Volume) -> Option<String> {
    let count = writers(volume).count();
    let name = &volume.name;
    (count > 1).then(|| {
        format!(
            "{count} clients may write to volume {name}; mounting an ordinary file system on two of them \
                 corrupts it (map the volume read-only for readers)"
        )
    })
}

/// Warns before an unmapping if applications have the volume open.
pub fn open_connections(volume: &str, sdc: &str, connections: u32) -> Option<String> {
    let noun = if connections == 1 { "connection" } else { "connections" };
    (connections > 0)
        .then(|| format!("{sdc} has volume {volume} open in {connections} {noun}, whose requests will fail"))
}

/// Warns if the volumes of a pool add up to more than it can hold.
pub fn overcommitted(row: &PoolRow) -> Option<String> {
    let name = &row.pool.as_ref()?.name;
    (row.provisioned_bytes > row.capacity_bytes).then(|| {
        format!(
            "pool {name} is over-committed: {} provisioned, {} capacity; `pflex status` warns when it fills up",
            format_size(row.provisioned_bytes),
            format_size(row.capacity_bytes)
        )
    })
}

/// Warns if a pool's minimum of in-sync replicas wastes its third copy, or leaves no replica to spare.
pub fn min_in_sync(pool: &Pool) -> Option<String> {
    let name = &pool.name;
    match (pool.min_in_sync, pool.copies) {
        (1, copies @ 3..) => Some(format!(
            "pool {name} keeps {copies} copies, but acknowledges writes with only 1 in sync; a minimum of 2 is \
             recommended: `pflex pool set-min-in-sync {name} 2`"
        )),
        (minimum @ 2.., copies) if minimum == copies => Some(format!(
            "pool {name} needs all {copies} replicas in sync, so writes wait whenever one of its servers is down or \
             restarts"
        )),
        _ => None,
    }
}

/// Reports a pool that was created by an MDM that ignored the `requested` minimum of in-sync replicas.
pub fn min_in_sync_ignored(pool: &Pool, requested: u32) -> Option<String> {
    let name = &pool.name;
    (requested > 1 && pool.min_in_sync == 0).then(|| {
        format!(
            "pool {name} exists, but without a minimum of in-sync replicas: the MDM runs an older release; upgrade \
             the cluster, then run `pflex pool set-min-in-sync {name} {requested}`"
        )
    })
}

/// Explains why writes wait in `pgs` placement groups of a pool. A minimum of `fewest` would release them all.
pub fn writes_wait(pool: &str, pgs: u32, minimum: u32, fewest: u32) -> String {
    let noun = if pgs == 1 { "placement group" } else { "placement groups" };
    format!(
        "writes wait in {pgs} {noun} with fewer than {minimum} in-sync replicas, the pool's minimum; they resume when \
         replicas have returned or are rebuilt; to write with less redundancy, run `pflex pool set-min-in-sync {pool} \
         {fewest}`"
    )
}

/// Warns of volumes for which a restore of the cluster found no data.
pub fn without_data(names: &[&str]) -> Option<String> {
    let more = if names.len() > MAX_NAMES { format!(" and {} more", names.len() - MAX_NAMES) } else { String::new() };
    (!names.is_empty()).then(|| {
        format!(
            "no server had any data of these volumes when the cluster was restored: {}{more}\n\
             They were never written, or deleted after the backup. Mapping a volume again clears this notice.",
            names[..names.len().min(MAX_NAMES)].join(", ")
        )
    })
}

/// Linux deletes a controller whose authentication fails, and `nvme connect-all` leaves existing controllers as they are.
pub fn new_host_secrets(host: &str) -> String {
    format!(
        "host {host} loses each path that reconnects with its old secret, even after `nvme connect-all`. Write the new \
         secret to /sys/class/nvme/CONTROLLER/dhchap_secret there now; see docs/guides/nvme.md"
    )
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Mapping;

    use super::*;

    fn mapped(access: &[Access]) -> Volume {
        let mapping =
            |(sdc_id, access): (u32, &Access)| Mapping { sdc_id, access: (*access).into(), ..Default::default() };
        Volume { name: "db".to_owned(), mappings: (1..).zip(access).map(mapping).collect(), ..Volume::default() }
    }

    #[test]
    fn an_existing_mapping_keeps_its_access() {
        let volume = mapped(&[Access::ReadOnly]);
        assert_eq!([1, 2].map(|sdc| default_access(&volume, sdc)), [Access::ReadOnly, Access::ReadWrite]);
        assert_eq!(default_access(&Volume { frozen: true, ..volume }, 2), Access::ReadOnly);
    }

    #[test]
    fn readers_do_not_count_as_writers() {
        assert_eq!(several_writers(&mapped(&[Access::ReadWrite, Access::ReadOnly])), None);
        let warning = several_writers(&mapped(&[Access::ReadWrite; 2])).unwrap();
        assert!(warning.starts_with("2 clients may write to volume db"), "{warning}");
    }

    #[test]
    fn a_pool_is_overcommitted_only_beyond_its_capacity() {
        let row = |provisioned_bytes| PoolRow {
            pool: Some(Pool { name: "fast".to_owned(), ..Pool::default() }),
            capacity_bytes: 10 << 30,
            provisioned_bytes,
            ..PoolRow::default()
        };
        assert_eq!(overcommitted(&row(10 << 30)), None);
        let warning = overcommitted(&row(11 << 30)).unwrap();
        assert!(warning.starts_with("pool fast is over-committed: 11 GiB provisioned, 10 GiB capacity"), "{warning}");
    }
}
