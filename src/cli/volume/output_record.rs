//! The output record of a volume.

use pflex_common::display::safety_warnings;
use pflex_mdm_core::state::describe_limits;
use pflex_proto::pb::{Access, Attributes, Mapping, TokenMode, Volume};

use crate::{
    base::error::Failure,
    cli::shared::lookup::Names,
    connection::session::{Freshness, Session},
    output::{Record, Value},
};

/// Warns on stderr about volumes whose data is lost. JSON, YAML and CSV report this in `without_data`.
pub(crate) fn warn_without_data<'a>(names: impl Iterator<Item = &'a str>) {
    if let Some(warning) = safety_warnings::without_data(&names.collect::<Vec<_>>()) {
        eprintln!("{warning}");
    }
}

/// Resolves the pool and client ids of a volume to names.
#[derive(Default)]
pub(super) struct Lookup {
    pools: Names,
    sdcs: Names,
}

impl Lookup {
    pub(super) async fn load(session: &Session, fresh: Freshness) -> Result<Self, Failure> {
        Ok(Self { pools: Names::pools(session, fresh).await?, sdcs: Names::sdcs(session, fresh).await? })
    }

    pub(super) fn record(&self, volume: &Volume) -> Record {
        let mode = match volume.token_mode() {
            TokenMode::Lease | TokenMode::Unspecified => "lease",
            TokenMode::PerIo => "per-io",
        };
        let mapped_to: Vec<String> = volume.mappings.iter().map(|mapping| self.sdcs.name_of(mapping.sdc_id)).collect();
        let created = Some(volume.created_at_ms).filter(|ms| *ms > 0).map_or(Value::Null, Value::Time);
        Record::named(&volume.name)
            .column("name", "NAME", &volume.name)
            .wide("id", "ID", volume.id)
            .column("size_bytes", "SIZE", Value::Bytes(volume.size_bytes))
            .column("pool", "POOL", self.pools.name_of(volume.pool_id))
            .column("mapped_to", "MAPPED TO", Value::names(mapped_to))
            .hidden("mappings", Value::List(volume.mappings.iter().map(|mapping| self.mapping(mapping)).collect()))
            .wide("token_mode", "TOKEN MODE", mode)
            .wide("epoch", "EPOCH", volume.epoch)
            .hidden("vtree_id", volume.vtree_id)
            .hidden("layer_id", volume.layer_id)
            .wide("created_at", "CREATED", created)
            .wide("encrypted", "ENCRYPTED", !volume.wrapped_key.is_empty())
            .wide("without_data", "WITHOUT DATA", volume.without_data)
            .project(&volume.project)
    }

    /// Adds the limits that new mappings get, and those of the present mappings.
    pub(super) fn with_limits(&self, record: Record, volume: &Volume, own: &Attributes) -> Record {
        let describe = |mapping: &Mapping| {
            let limits = describe_limits(mapping.iops_limit, mapping.bandwidth_limit)?;
            Some(format!("{limits} on {}", self.sdcs.name_of(mapping.sdc_id)))
        };
        let in_effect = Value::sentences(volume.mappings.iter().filter_map(describe).collect());
        record
            .detail("iops_limit", "IOPS LIMIT", own.csi_iops_limit)
            .detail("bandwidth_limit_bytes", "BANDWIDTH LIMIT", own.csi_bandwidth_limit.map(Value::Bytes))
            .detail("limits_in_effect", "LIMITS IN EFFECT", in_effect)
    }

    fn mapping(&self, mapping: &Mapping) -> Value {
        let access = match mapping.access() {
            Access::ReadWrite | Access::Unspecified => "rw",
            Access::ReadOnly => "ro",
        };
        // An absent IOPS or bandwidth limit is printed as null, because 0 could be read as "nothing allowed".
        let limit = |value: u64| Some(value).filter(|value| *value > 0);
        Value::Object(vec![
            ("sdc", self.sdcs.name_of(mapping.sdc_id).into()),
            ("access", access.into()),
            ("iops_limit", limit(mapping.iops_limit).into()),
            ("bandwidth_limit_bytes", limit(mapping.bandwidth_limit).map_or(Value::Null, Value::Bytes)),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Document, Format};

    #[test]
    fn the_keys_of_a_volume_are_a_contract() {
        let mapping = Mapping { sdc_id: 1, access: Access::ReadOnly.into(), bandwidth_limit: 5, ..Default::default() };
        let volume = Volume { name: "db".into(), size_bytes: 4096, mappings: vec![mapping], ..Volume::default() };
        let document = Document::One(Lookup::default().record(&volume));
        let json: serde_json::Value = serde_json::from_str(&crate::output::render(&document, Format::Json)).unwrap();
        let mut keys: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        keys.sort_unstable();
        let expected = [
            "created_at",
            "encrypted",
            "epoch",
            "id",
            "layer_id",
            "mapped_to",
            "mappings",
            "name",
            "pool",
            "project",
            "size_bytes",
            "token_mode",
            "vtree_id",
            "without_data",
        ];
        assert_eq!(keys, expected);
        assert_eq!(json["mappings"][0]["access"], "ro");
        assert!(json["mappings"][0]["iops_limit"].is_null());
        assert_eq!(json["mappings"][0]["bandwidth_limit_bytes"], 5);
        let limits = Lookup::default().with_limits(Record::new("db"), &volume, &Attributes::default());
        let page = crate::output::render(&Document::One(limits), Format::Table);
        assert!(page.contains("limits in effect:  5 B/s on "), "{page}");
    }
}
