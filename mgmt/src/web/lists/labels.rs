//! The labels of volumes, for the volume list.

use std::collections::HashMap;

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{EntityKind, ListPropertiesRequest, PropertiesRow, properties_client::PropertiesClient};
use tonic::Code;

use crate::cluster::{Caller, mdm_read};

/// Returns the sorted `key=value` labels by volume id: of the volume `name`, or of all volumes if it is empty.
pub(super) async fn of_volumes(caller: &Caller, name: &str) -> Result<HashMap<u64, Vec<String>>, MdmError> {
    let request = ListPropertiesRequest { stale: false, kind: EntityKind::Volume.into(), name: name.to_owned() };
    let rows = match mdm_read!(caller, PropertiesClient.list(request)) {
        Err(error) if error.code() == Some(Code::Unimplemented) => Vec::new(),
        reply => reply?.rows,
    };
    let labels = |row: PropertiesRow| {
        let mut labels: Vec<_> = row.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.sort_unstable();
        (row.id, labels)
    };
    Ok(rows.into_iter().map(labels).collect())
}
