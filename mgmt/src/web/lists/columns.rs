//! The columns of the console's lists. One line defines a column's key, title, type and value, so the compiler keeps
//! the rows and their OpenAPI schema in agreement.

use serde_json::{Value, json};

use super::table::{Cell, Integer, Text};
use crate::web::openapi::schemas::{Schema as _, Timestamp, described};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Column {
    /// The column's name in JSON, CSV and URLs.
    pub(crate) key: &'static str,
    pub(crate) title: &'static str,
    pub(crate) schema: fn() -> Value,
}

/// How a value of type `T` becomes a cell, and the schema of all such cells.
pub(crate) struct ColumnType<T> {
    pub(crate) cell: fn(T) -> Cell,
    pub(crate) schema: fn() -> Value,
}

pub(crate) const TEXT: ColumnType<Text> = ColumnType { cell: Cell::Text, schema: String::schema };
pub(crate) const INTEGER: ColumnType<Integer> = ColumnType { cell: Cell::Integer, schema: u64::schema };
pub(crate) const TIME: ColumnType<u64> = ColumnType { cell: Cell::Time, schema: Option::<Timestamp>::schema };
pub(crate) const DURATION: ColumnType<Option<u64>> = ColumnType {
    cell: Cell::Duration,
    schema: || described(Option::<u64>::schema(), "milliseconds; null if unknown, unlimited or not set"),
};
/// An integer that may be unknown. The released API then has an empty string, not null.
pub(crate) const IF_KNOWN: ColumnType<Option<Integer>> = ColumnType {
    cell: |value| value.map_or_else(|| Cell::Text("".into()), Cell::Integer),
    schema: || described(json!({"anyOf": [u64::schema(), {"type": "string", "maxLength": 0}]}), "empty while unknown"),
};

/// Defines, for each list, the constant with its columns and the function that builds a row. The body has any `let`
/// statements, and then `"key", "Title": TYPE = value,` for each column, where `TYPE` is a [`ColumnType`] above.
macro_rules! rows {
    ($($(#[$doc:meta])* $vis:vis $columns:ident, fn $row:ident $parameters:tt {
        $(let $pattern:pat = $init:expr;)*
        $($key:literal, $title:literal: $type:ident = $value:expr,)+
    })+) => {$(
        $vis const $columns: &[$crate::web::lists::columns::Column] = {
            use $crate::web::lists::columns;
            &[$(columns::Column { key: $key, title: $title, schema: columns::$type.schema }),+]
        };

        $(#[$doc])*
        $vis fn $row $parameters -> Vec<$crate::web::lists::table::Cell> {
            $(let $pattern = $init;)*
            vec![$(($crate::web::lists::columns::$type.cell)($value.into())),+]
        }
    )+};
}
pub(crate) use rows;
