//! Persists the volume trees with layers that this device has acted on, each with its volumes (layer rule L13). A
//! restored MDM learns from them how snapshots changed after its backup.
//!
//! The rows are in the `Notes` table, so that the database needs no new column family. The key is the tree's id,
//! big-endian; the value is a format byte and a `pflex.v1.KnownTree`. A build without layers reads such a row as a
//! progress record of an unknown format, and refuses the device.

use pflex_proto::{
    ids::{DeviceUuid, VtreeId},
    pb::KnownTree,
};
use prost::Message as _;

use super::{MetaStore, Table};
use crate::{chunk::chunk_of_key, error::OpenError, journal::replay::inconsistent};

const ROW_FORMAT: u8 = 0x81;

pub(crate) fn row((id, known): &(VtreeId, Option<KnownTree>)) -> (Table, Vec<u8>, Option<Vec<u8>>) {
    let value = known.as_ref().map(|known| [vec![ROW_FORMAT], known.encode_to_vec()].concat());
    (Table::Notes, id.0.to_be_bytes().to_vec(), value)
}

pub(crate) fn load(meta: &dyn MetaStore, uuid: DeviceUuid) -> Result<Vec<KnownTree>, OpenError> {
    let decode = |(key, value): (Vec<u8>, Vec<u8>)| {
        let known = value.strip_prefix(&[ROW_FORMAT]).and_then(|message| KnownTree::decode(message).ok());
        let known = known.filter(|known| known.tree.as_ref().is_some_and(|tree| key == tree.id.to_be_bytes()));
        known.ok_or_else(|| {
            inconsistent(format!("the metadata row of volume tree {key:02x?} is damaged or of a newer format"))
        })
    };
    // The table also has the progress record, and the marks of damaged chunks.
    let is_tree = |key: &[u8]| !key.is_empty() && chunk_of_key(key).is_none();
    meta.rows(uuid, Table::Notes)?.into_iter().filter(|(key, _)| is_tree(key)).map(decode).collect()
}
