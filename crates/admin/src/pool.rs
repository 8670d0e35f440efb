//! Pools, and what an erasure-coded one protects against.

use pflex_common::display::safety_warnings;
pub use pflex_erasure::Scheme;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{Compression, CreatePoolRequest, ErasureScheme, ListRequest, Pool, PoolRow, SetPgCountRequest, Volume},
};

use crate::{Admin, MdmError, mdm_read, operation::refusal};

operations! {
    delete_pool = Admin.delete_pool(DeleteRequest) -> DeleteReply;
    set_copies = Admin.set_copies(SetCopiesRequest) -> Pool;
    set_min_in_sync = Admin.set_min_in_sync(SetMinInSyncRequest) -> Pool;
    set_compression = Admin.set_compression(SetCompressionRequest) -> Pool;
    set_pool_thresholds = Admin.set_pool_thresholds(SetPoolThresholdsRequest) -> Pool;
    set_rebuild_policy = Work.set_rebuild_policy(SetRebuildPolicyRequest) -> SetRebuildPolicyReply;
    rebalance = Topology.rebalance(RebalanceRequest) -> RebalanceReply;
    start_scrub = Topology.start_scrub(StartScrubRequest) -> StartScrubReply;
}

/// How far the split of a pool's placement groups (PGs) has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Split {
    /// The pool has the requested number.
    Done,
    /// The pool now has this number.
    Doubled(u32),
    /// Nothing was changed, because this many devices have not applied the last split.
    Waiting(u32),
}

impl Admin {
    /// Creates a pool, and fails unless the result has the requested scheme and minimum of in-sync replicas.
    pub async fn create_pool(&self, request: CreatePoolRequest) -> Result<Pool, MdmError> {
        let object = format!("pool {}", request.name);
        let wanted = request.erasure;
        let min_in_sync = request.min_in_sync;
        let refuse = |why| refusal(Reason::Precondition, format!("{object}: {why}"));
        // A leader older than 0.5.0 would ignore the scheme, and create a replicated pool.
        if wanted.is_some() && !self.status().await?.has_codes {
            return Err(refuse("the MDM's release has no erasure coding; upgrade the MDMs".to_owned()));
        }
        let pool = write_once!(self, Admin.create_pool(request))?;
        check_scheme(&pool, wanted).map_err(refuse)?;
        match safety_warnings::min_in_sync_ignored(&pool, min_in_sync) {
            Some(why) => Err(refusal(Reason::Precondition, why)),
            None => Ok(pool),
        }
    }

    /// Takes one step towards `target` PGs, given the pool's present row. No PG loses its primary in it.
    ///
    /// A doubling waits until every device in service has applied the last one, so that no server is more than one
    /// split behind. It does not wait for the split on disk, during which servers keep serving and can absorb further
    /// steps.
    pub async fn split_pool(&self, row: &PoolRow, target: u32) -> Result<Split, MdmError> {
        let pool = row.pool.clone().unwrap_or_default();
        if pool.pg_count < target && row.devices_to_follow > 0 {
            return Ok(Split::Waiting(row.devices_to_follow));
        }
        let pg_count = next_pg_count(pool.pg_count, target);
        let request = SetPgCountRequest { request: None, pool: pool.name, pg_count, automatic: false };
        let count = write_once!(self, Admin.set_pg_count(request))?.pg_count;
        Ok(if count >= target { Split::Done } else { Split::Doubled(count) })
    }

    /// Leaves the number of the pool's PGs to the MDM.
    pub async fn split_pool_automatically(&self, pool: String) -> Result<Pool, MdmError> {
        let request = SetPgCountRequest { request: None, pool, pg_count: 0, automatic: true };
        write_once!(self, Admin.set_pg_count(request))
    }

    /// Warns if the volume's pool is over-committed. The volume exists already, so a failed lookup only omits the
    /// warning.
    pub async fn overcommit_warning(&self, volume: &Volume) -> Option<String> {
        let request = ListRequest { brief: true, ..ListRequest::default() };
        let pools = mdm_read!(self, Admin.list_pools(request)).ok()?.pools;
        let row = pools.iter().find(|row| row.pool.as_ref().is_some_and(|pool| pool.id == volume.pool_id))?;
        safety_warnings::overcommitted(row)
    }
}

/// What the creator of a coded pool is told. Each text continues a sentence that begins with the pool.
#[derive(PartialEq, Eq, Debug)]
pub struct Protection {
    /// What the scheme survives and costs.
    pub scheme: String,
    /// Whether the pool can heal. An error is a warning with its remedy.
    pub healing: Result<String, String>,
}

impl Protection {
    /// Returns `None` for a replicated pool.
    pub fn of(row: &PoolRow) -> Option<Self> {
        let pool = row.pool.as_ref()?;
        let coding = row.coding.as_ref()?;
        let name = &pool.name;
        let erasure = pool.erasure?;
        let needed = width(pool);
        let scheme = format!(
            "is erasure-coded {erasure}: it survives the loss of any {}, and stores {} bytes for a byte of sealed data",
            fault_domains(erasure.parity_shards),
            f64::from(needed) / f64::from(erasure.data_shards.max(1))
        );
        let found = coding.fault_domains;
        let to_heal = needed + 1;
        let healing = if coding.can_heal {
            Ok(format!("can heal: its devices are on {}", fault_domains(found)))
        } else if row.pgs_unavailable > 0 {
            Err("cannot heal while placement groups are unavailable; see `pflex status`".to_owned())
        } else if row.pgs_unassigned > 0 && found < needed {
            Err(format!(
                "takes no data yet: it needs devices on {} ({to_heal} to heal), and has them on {found}; add disks \
                 with `pflex setup add-disk DISK --pool {name}`, or take devices from another pool with `pflex device \
                 drain ID --wait` and `pflex device add ID --pool {name}`; see docs/guides/erasure-coding.md",
                fault_domains(needed)
            ))
        } else {
            Err(format!(
                "cannot heal: its devices in service are on {}, and rebuilding a lost one needs {to_heal}; add a \
                 server",
                fault_domains(found)
            ))
        };
        Some(Self { scheme, healing })
    }
}

/// Converts a scheme for a request.
pub fn scheme_message(scheme: Scheme) -> ErasureScheme {
    ErasureScheme { data_shards: scheme.data_shards() as u32, parity_shards: scheme.parity_shards() as u32 }
}

/// Parses `none`, `lz4` or `zstd`.
pub fn parse_compression(text: &str) -> Result<Compression, String> {
    let found = Compression::ALL.into_iter().find(|known| known.label() == text);
    found.ok_or_else(|| "unknown compression: use none, lz4 or zstd".to_owned())
}

/// Returns on how many servers or fault sets each of the pool's PGs lies.
pub fn width(pool: &Pool) -> u32 {
    pool.erasure.map_or(pool.copies, |scheme| scheme.data_shards + scheme.parity_shards)
}

/// Returns what `bytes` of data take on the pool's devices; in a coded pool, once sealed and without compression.
pub fn raw_bytes(pool: &Pool, bytes: u64) -> u64 {
    let data_shards = pool.erasure.map_or(1, |scheme| scheme.data_shards.max(1));
    bytes.saturating_mul(width(pool).into()) / u64::from(data_shards)
}

/// Describes a pool's redundancy: "2 copies" or "erasure coding 4+2".
pub fn redundancy(pool: &Pool) -> String {
    pool.erasure.map_or_else(|| format!("{} copies", pool.copies), |scheme| format!("erasure coding {scheme}"))
}

/// The PG count to request next. A target that doubling cannot reach is sent unchanged, so that the MDM's error names
/// the valid counts.
fn next_pg_count(current: u32, target: u32) -> u32 {
    if target > current { current.saturating_mul(2) } else { target }
}

fn fault_domains(count: u32) -> String {
    if count == 1 { "1 server or fault set".to_owned() } else { format!("{count} servers or fault sets") }
}

/// With `if_not_exists`, the reply is whichever pool has the name. One without copies was deleted meanwhile.
fn check_scheme(pool: &Pool, wanted: Option<ErasureScheme>) -> Result<(), String> {
    if pool.erasure == wanted || pool.copies == 0 {
        return Ok(());
    }
    Err(format!(
        "it exists with {}, and a pool's scheme cannot change; choose another name, and convert volumes with `pflex \
         volume move`",
        redundancy(pool)
    ))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::CodingStatus;

    use super::*;

    fn pool(scheme: Option<&str>) -> Pool {
        let erasure = scheme.map(|scheme| scheme_message(scheme.parse().unwrap()));
        Pool { name: "ec".into(), copies: 2, erasure, ..Pool::default() }
    }

    #[test]
    fn an_existing_pool_must_have_the_requested_scheme() {
        let check = |has, wanted| check_scheme(&pool(has), pool(wanted).erasure);
        assert_eq!((check(None, None), check(Some("4+2"), Some("4+2"))), (Ok(()), Ok(())));
        assert!(check(None, Some("4+2")).unwrap_err().starts_with("it exists with 2 copies"));
        assert!(check(Some("2+1"), Some("4+2")).unwrap_err().starts_with("it exists with erasure coding 2+1"));
        assert!(check(Some("2+1"), None).is_err());
    }

    #[test]
    fn the_creator_learns_what_the_pool_survives_and_what_it_lacks() {
        let told = |scheme, fault_domains, can_heal, pgs_unassigned| {
            let coding = Some(CodingStatus { fault_domains, can_heal, ..CodingStatus::default() });
            Protection::of(&PoolRow { pool: Some(pool(Some(scheme))), coding, pgs_unassigned, ..PoolRow::default() })
                .unwrap()
        };
        let Protection { scheme, healing } = told("4+2", 7, true, 0);
        assert!(scheme.contains("any 2 servers or fault sets, and stores 1.5 bytes"), "{scheme}");
        assert_eq!(healing.unwrap(), "can heal: its devices are on 7 servers or fault sets");
        assert!(told("4+1", 5, false, 0).scheme.contains("any 1 server or fault set, and stores 1.25 bytes"));
        assert!(told("4+2", 6, false, 0).healing.unwrap_err().ends_with("needs 7; add a server"));
        assert!(told("4+2", 0, false, 64).healing.unwrap_err().contains("`pflex device add ID --pool ec`"));
        assert_eq!(Protection::of(&PoolRow { pool: Some(pool(None)), ..PoolRow::default() }), None);
    }

    #[test]
    fn unavailable_pgs_are_not_blamed_on_a_lack_of_servers() {
        let coding = Some(CodingStatus { fault_domains: 9, ..CodingStatus::default() });
        let row = PoolRow { pool: Some(pool(Some("4+2"))), coding, pgs_unavailable: 1, ..PoolRow::default() };
        assert!(Protection::of(&row).unwrap().healing.unwrap_err().starts_with("cannot heal while placement groups"));
    }

    #[test]
    fn raw_space_follows_the_scheme_and_not_the_copies_of_unsealed_data() {
        assert_eq!([None, Some("4+2"), Some("8+2")].map(|scheme| raw_bytes(&pool(scheme), 800)), [1_600, 1_200, 1_000]);
    }

    #[test]
    fn pg_count_doubles_until_it_reaches_the_target() {
        let mut steps = vec![64];
        while steps[steps.len() - 1] < 512 {
            steps.push(next_pg_count(steps[steps.len() - 1], 512));
        }
        assert_eq!(steps, [64, 128, 256, 512]);
        assert_eq!(next_pg_count(64, 64), 64, "a repeated request still goes to the MDM");
        assert_eq!(next_pg_count(64, 32), 32, "the MDM rejects it and names the valid counts");
    }
}
