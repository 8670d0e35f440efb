//! Names, labels and attributes.

use pflex_common::compat::labels;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self, Attributes, EntityKind},
};

use crate::{Admin, MdmError, mdm_read};

operations! {
    set_labels = Properties.set_labels(SetLabelsRequest) -> SetLabelsReply;
    rename = Topology.rename(RenameObjectRequest) -> RenameObjectReply;
}

impl Admin {
    /// Lists the properties of the object `name`, or of all of the kind if that is empty. The labels are only the
    /// users'.
    pub async fn properties(&self, kind: EntityKind, name: &str) -> Result<pb::ListPropertiesReply, MdmError> {
        let request = pb::ListPropertiesRequest { stale: self.is_stale, kind: kind.into(), name: name.to_owned() };
        let mut reply = mdm_read!(self, Properties.list(request))?;
        reply.rows.iter_mut().for_each(keep_user_labels);
        Ok(reply)
    }

    /// Lists the first `limit` volumes of a client or a pool, or all if that is 0. The labels are only the users'.
    pub async fn volumes_of(
        &self,
        kind: EntityKind,
        name: &str,
        limit: u32,
    ) -> Result<pb::SelectVolumesReply, MdmError> {
        let request =
            pb::SelectVolumesRequest { stale: self.is_stale, kind: kind.into(), name: name.to_owned(), limit };
        let mut reply = mdm_read!(self, Properties.select_volumes(request))?;
        reply.properties.iter_mut().for_each(keep_user_labels);
        Ok(reply)
    }

    /// Returns the attributes of one object.
    pub async fn attributes(&self, kind: EntityKind, id: u64) -> Result<Attributes, MdmError> {
        Ok(self.properties(kind, &by_id(id)).await?.rows.pop().and_then(|row| row.attributes).unwrap_or_default())
    }

    /// Changes the attributes that are present in `change`. A zero value removes one.
    pub async fn set_attributes(&self, kind: EntityKind, id: u64, change: Attributes) -> Result<(), MdmError> {
        if change == Attributes::default() {
            return Ok(());
        }
        let kind = kind.into();
        let request = pb::SetAttributesRequest { request: None, kind, name: by_id(id), attributes: Some(change) };
        write_once!(self, Properties.set_attributes(request)).map(drop)
    }
}

/// Removes the labels in which the MDM repeats attributes for clients of release 0.4.0.
fn keep_user_labels(row: &mut pb::PropertiesRow) {
    let mut own = row.labels.drain().collect();
    let found = labels::take_attributes(row.kind(), &mut own);
    row.attributes.get_or_insert(found);
    row.labels.extend(own);
}
