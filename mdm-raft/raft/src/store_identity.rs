//! The `STORE` file, which identifies a store directory and is checked before anything else is opened (safety rule
//! S18).
//!
//! ```text
//! pflex-mdm-store
//! format 1
//! phase ready
//! cluster 0b7c...
//! node 1
//! store 91d2...
//! crc32c 1a2b3c4d        over every byte above
//! ```
//!
//! The file is text so that an operator can read it. It is written twice: in phase `creating` before the databases
//! exist, and in phase `ready` afterwards. A directory left in `creating` has never voted and may be created again. A
//! `ready` directory whose databases are missing or belong to another store is damaged, and is never reinitialised
//! under the same id.

use std::{fmt::Write as _, fs, io, path::Path, str::FromStr};

use pflex_proto::ids::{ClusterId, MdmId, StoreUuid};
use uuid::Uuid;

use super::{durable_fs, store_error::StoreError};

const FILE: &str = "STORE";
const MAGIC: &str = "pflex-mdm-store";
/// The newest format of an MDM's data directory that this version knows.
pub(super) const FORMAT: u32 = 1;

/// Identifies an MDM's store (its data directory) by cluster, MDM id and uuid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoreIdentity {
    /// The cluster that this MDM store was created for.
    pub cluster: ClusterId,
    /// The MDM that this store was created for.
    pub node: MdmId,
    /// Distinguishes this data directory from any other that was ever used under this MDM's id.
    pub store: StoreUuid,
}

pflex_proto::spelled! {
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(super) enum Phase {
        Creating = "creating",
        Ready = "ready",
    }
}

/// Writes the `STORE` file, which identifies the MDM's data directory, durably.
pub(super) fn write(dir: &Path, identity: StoreIdentity, phase: Phase) -> Result<(), StoreError> {
    let path = dir.join(FILE);
    durable_fs::write_file(&path, render(identity, phase).as_bytes()).map_err(StoreError::io("write", path))
}

/// Reads the `STORE` file, which identifies the MDM's data directory; `None` if there is none.
pub(super) fn read(dir: &Path) -> Result<Option<(StoreIdentity, Phase)>, StoreError> {
    let path = dir.join(FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io("read", path)(error)),
    };
    let format = parse_format(&text);
    if let Some(found) = format.filter(|format| *format > FORMAT) {
        return Err(StoreError::NewerFormat { path, found, known: FORMAT });
    }
    match parse(&text) {
        Some(parsed) => Ok(Some(parsed)),
        None => Err(StoreError::Damaged { path, what: "the file is malformed or fails its checksum".into() }),
    }
}

/// Reads the `STORE` file and checks that the store is ready and belongs to `cluster` and `node`.
pub(super) fn check(dir: &Path, cluster: ClusterId, node: MdmId) -> Result<StoreIdentity, StoreError> {
    let dir_name = || dir.to_path_buf();
    let Some((found, Phase::Ready)) = read(dir)? else { return Err(StoreError::Missing { dir: dir_name() }) };
    if found.cluster != cluster {
        return Err(StoreError::OtherCluster { dir: dir_name(), expected: cluster, found: found.cluster });
    }
    if found.node != node {
        return Err(StoreError::OtherNode { dir: dir_name(), expected: node, found: found.node });
    }
    Ok(found)
}

fn render(identity: StoreIdentity, phase: Phase) -> String {
    let StoreIdentity { cluster, node, store } = identity;
    let mut text =
        format!("{MAGIC}\nformat {FORMAT}\nphase {}\ncluster {cluster}\nnode {node}\nstore {store}\n", phase.as_str());
    let crc = crc32c::crc32c(text.as_bytes());
    writeln!(text, "crc32c {crc:08x}").expect("writing to a string does not fail");
    text
}

/// Parses only the format line, so that a newer file is reported as newer instead of damaged.
fn parse_format(text: &str) -> Option<u32> {
    let mut lines = text.lines();
    if lines.next() != Some(MAGIC) {
        return None;
    }
    field(lines.next()?, "format")
}

fn parse(text: &str) -> Option<(StoreIdentity, Phase)> {
    let (body, crc) = text.split_at(text.find("crc32c ")?);
    if u32::from_str_radix(crc.strip_prefix("crc32c ")?.trim_end(), 16).ok()? != crc32c::crc32c(body.as_bytes()) {
        return None;
    }
    let mut lines = body.lines().skip(2);
    let phase = Phase::from_word(&field::<String>(lines.next()?, "phase")?)?;
    let cluster = ClusterId(field::<Uuid>(lines.next()?, "cluster")?);
    let node = MdmId(field(lines.next()?, "node")?);
    let store = StoreUuid(field::<Uuid>(lines.next()?, "store")?);
    Some((StoreIdentity { cluster, node, store }, phase))
}

fn field<T: FromStr>(line: &str, name: &str) -> Option<T> {
    line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> StoreIdentity {
        StoreIdentity { cluster: ClusterId(Uuid::from_u128(1)), node: MdmId(2), store: StoreUuid(Uuid::from_u128(3)) }
    }

    #[test]
    fn what_was_written_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).unwrap().is_none());
        write(dir.path(), identity(), Phase::Creating).unwrap();
        assert!(matches!(check(dir.path(), identity().cluster, MdmId(2)), Err(StoreError::Missing { .. })));
        write(dir.path(), identity(), Phase::Ready).unwrap();
        assert_eq!(check(dir.path(), identity().cluster, MdmId(2)).unwrap(), identity());
    }

    #[test]
    fn a_store_of_another_cluster_or_member_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), identity(), Phase::Ready).unwrap();
        let other = check(dir.path(), ClusterId(Uuid::from_u128(9)), MdmId(2)).unwrap_err();
        assert!(matches!(other, StoreError::OtherCluster { .. }), "{other}");
        let other = check(dir.path(), identity().cluster, MdmId(5)).unwrap_err();
        assert!(matches!(other, StoreError::OtherNode { found: MdmId(2), .. }), "{other}");
    }

    #[test]
    fn corruption_and_a_newer_format_are_reported_separately() {
        let dir = tempfile::tempdir().unwrap();
        let text = render(identity(), Phase::Ready);
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'7' { b'8' } else { b'7' };
            fs::write(dir.path().join(FILE), &bytes).unwrap();
            assert!(read(dir.path()).is_err(), "a change of byte {at} was not detected");
        }
        fs::write(dir.path().join(FILE), text.replace("format 1", "format 2")).unwrap();
        assert!(matches!(read(dir.path()), Err(StoreError::NewerFormat { found: 2, .. })));
    }
}
