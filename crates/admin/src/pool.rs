//! Creating a pool, and describing what an erasure-coded one protects against.

pub use pflex_erasure::Scheme;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{ClusterStatusRequest, Compression, CreatePoolRequest, ErasureScheme, Pool, PoolRow},
};

use crate::{Admin, MdmError, mdm_read, mdm_write};

impl Admin {
    /// Creates a pool, and fails unless the result has the requested scheme.
    pub async fn create_pool(&self, request: CreatePoolRequest) -> Result<Pool, MdmError> {
        let object = format!("pool {}", request.name);
        let wanted = request.erasure;
        let refusal =
            |why| MdmError::Refused(grpc_error_status::status(Reason::Precondition, format!("{object}: {why}")).into());
        // A leader older than 0.5.0 would ignore the scheme, and create a replicated pool.
        if wanted.is_some() && !mdm_read!(self, Cluster.status(ClusterStatusRequest::default()))?.has_codes {
            return Err(refusal("the MDM's release has no erasure coding; upgrade the MDMs".to_owned()));
        }
        let pool = mdm_write!(self, Admin.create_pool(request))?;
        check_scheme(&pool, wanted).map_err(refusal)?;
        Ok(pool)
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
}
