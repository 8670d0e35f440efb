//! The figures of erasure-coded pools, as columns and as lines of `pflex status`.

use pflex_proto::pb::{CodedSpace, Compression, Pool, PoolRow};

use crate::{
    base::units::format_size,
    output::{Record, Value},
};

/// Adds the fields of coded pools. In a replicated pool they are null, but for the compression.
pub(super) fn columns(record: Record, row: &PoolRow) -> Record {
    let pool = row.pool.as_ref();
    let coding = row.coding.as_ref();
    let space = coding.and_then(|coding| coding.space.as_ref());
    let bytes = |field: fn(&CodedSpace) -> u64| space.map(field).map(Value::Bytes);
    record
        .column("erasure", "ERASURE", pool.and_then(|pool| pool.erasure).map(|scheme| scheme.to_string()))
        .detail("compression", "COMPRESSION", pool.map_or(Compression::None, Pool::compression).label())
        .column("failures_survived", "SURVIVES", coding.and_then(|coding| coding.failures_survived))
        .detail("can_heal", "CAN HEAL", coding.map(|coding| coding.can_heal))
        .detail("coded_bytes", "CODED", bytes(|space| space.coded_bytes))
        .detail("unsealed_bytes", "UNSEALED", bytes(|space| space.unsealed_bytes))
        .detail("dead_bytes", "DEAD", bytes(|space| space.dead_bytes))
        .detail("stored_bytes", "STORED", bytes(|space| space.stored_bytes))
        .column("overhead", "OVERHEAD", space.and_then(CodedSpace::overhead).map(Value::ratio))
}

/// Summarizes a coded pool in one line; `None` for a replicated one.
pub(crate) fn summary(row: &PoolRow) -> Option<String> {
    let pool = row.pool.as_ref()?;
    let coding = row.coding.as_ref()?;
    let mut line = format!("pool {} is {}", pool.name, pool.erasure?);
    match coding.failures_survived {
        // The findings say why it is unknown.
        None => {}
        Some(0) => line += ", survives no further failure",
        Some(1) => line += ", survives 1 more failure",
        Some(count) => line += &format!(", survives {count} more failures"),
    }
    line += match (coding.can_heal, row.pgs_unavailable) {
        (true, _) => ", can heal",
        (false, 0) => ", cannot heal",
        (false, _) => ", cannot heal while PGs are unavailable",
    };
    if let Some(space) = &coding.space {
        let [coded, unsealed, dead] = [space.coded_bytes, space.unsealed_bytes, space.dead_bytes].map(format_size);
        line += &format!("; {coded} coded, {unsealed} unsealed, {dead} dead");
        line.extend(space.overhead().map(|overhead| format!(", overhead {overhead:.2}")));
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{CodingStatus, ErasureScheme};

    use super::*;
    use crate::output::{Document, Format, render};

    fn coded() -> PoolRow {
        let erasure = Some(ErasureScheme { data_shards: 4, parity_shards: 2 });
        let space = CodedSpace { coded_bytes: 7 << 30, unsealed_bytes: 1 << 30, dead_bytes: 0, stored_bytes: 14 << 30 };
        let coding = CodingStatus { failures_survived: Some(2), space: Some(space), ..CodingStatus::default() };
        PoolRow {
            pool: Some(Pool { name: "ec".into(), erasure, ..Pool::default() }),
            coding: Some(coding),
            ..PoolRow::default()
        }
    }

    #[test]
    fn status_has_a_line_only_for_a_coded_pool() {
        let expected = "pool ec is 4+2, survives 2 more failures, cannot heal; 7 GiB coded, 1 GiB unsealed, 0 B dead, \
                        overhead 1.75";
        assert_eq!(summary(&coded()).unwrap(), expected);
        let unavailable = summary(&PoolRow { pgs_unavailable: 1, ..coded() }).unwrap();
        assert!(unavailable.contains(", cannot heal while PGs are unavailable;"), "{unavailable}");
        assert_eq!(summary(&PoolRow { pool: Some(Pool::default()), ..PoolRow::default() }), None);
    }

    #[test]
    fn json_always_has_the_keys_and_tables_only_on_request() {
        let printed = |row: &PoolRow, is_shown, format| {
            let record = Record::new("ec").column("name", "NAME", "ec").shown_if(is_shown, |it| columns(it, row));
            render(&Document::List("pools", vec![record]), format)
        };
        let json =
            |row: &PoolRow| serde_json::from_str::<serde_json::Value>(&printed(row, false, Format::Json)).unwrap();
        assert_eq!(json(&coded())[0]["overhead"], 1.75);
        assert_eq!(json(&PoolRow::default())[0].get("erasure"), Some(&serde_json::Value::Null));
        assert_eq!(printed(&PoolRow::default(), false, Format::Wide), "NAME\nec\n");
        assert_eq!(
            printed(&coded(), true, Format::Table),
            "NAME  ERASURE  SURVIVES  OVERHEAD\nec    4+2      2         1.75\n"
        );
    }
}
