//! The flag `-l` of the lists of objects that have labels. It has the meaning of kubectl's equality-based selectors.

use std::collections::HashMap;

use pflex_admin::mdm_read;
use pflex_proto::pb::{EntityKind, ListPropertiesRequest};

use super::view::ViewArgs;
use crate::{
    base::error::Failure,
    cli::env::CommandEnv,
    connection::session::{Freshness, Session},
    output::{Document, Record, Value},
};

/// Flags of a list of objects that have labels.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ListArgs {
    /// Only objects whose labels meet all of these conditions: KEY=VALUE, KEY!=VALUE, KEY (is set) or !KEY (is not
    /// set), separated by commas.
    #[arg(short = 'l', long, value_name = "SELECTOR", value_delimiter = ',', value_parser = Condition::parse)]
    selector: Vec<Condition>,
    #[command(flatten)]
    view: ViewArgs,
}

impl ListArgs {
    pub(crate) fn freshness(&self) -> Freshness {
        self.view.freshness()
    }

    /// Prints the selected ones of the records from `fetch`, which are objects of `kind` and have an `id` field.
    pub(crate) async fn show(
        &self,
        env: &CommandEnv,
        session: &Session,
        (kind, plural): (EntityKind, &'static str),
        fetch: impl AsyncFn() -> Result<Vec<Record>, Failure>,
    ) -> Result<(), Failure> {
        let document = async || {
            let mut records = fetch().await?;
            if self.selector.is_empty() {
                return Ok(Document::List(plural, records));
            }
            let fresh = self.freshness();
            let request = ListPropertiesRequest { stale: fresh.is_stale(), kind: kind.into(), name: String::new() };
            let rows = mdm_read!(session, "list labels", fresh, Properties.list(request))?.rows;
            // Labels are joined by id, because a name may pass to another object between the two reads.
            let labels: HashMap<_, _> = rows.iter().map(|row| (row.id, &row.labels)).collect();
            let is_selected = |id: u64| {
                let label = |key: &str| labels.get(&id)?.get(key).map(String::as_str);
                self.selector.iter().all(|condition| condition.holds(label(&condition.key)))
            };
            records.retain(|record| id_of(record).is_some_and(is_selected));
            Ok(Document::List("match for the label selector", records))
        };
        self.view.show(env, document).await
    }
}

/// One comma-separated part of a selector.
#[derive(Clone, Debug)]
struct Condition {
    key: String,
    /// `None` stands for any value.
    value: Option<String>,
    negated: bool,
}

impl Condition {
    /// Rejects an empty condition, key or value: an unset shell variable must not select every object.
    fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.trim();
        if !text.contains('=') && matches!(text.split_whitespace().nth(1), Some("in" | "notin")) {
            return Err("`in` and `notin` are not supported; give KEY=VALUE, KEY!=VALUE, KEY or !KEY");
        }
        let (key, value, negated) = match text.split_once('=') {
            Some((key, value)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(value), true),
                None => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
            },
            None => (text.strip_prefix('!').unwrap_or(text), None, text.starts_with('!')),
        };
        let key = key.trim();
        let value = value.map(str::trim);
        let is_key = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        if !is_key || value == Some("") {
            return Err("give KEY=VALUE, KEY!=VALUE, KEY or !KEY; a key has letters, digits, `.`, `_` or `-`");
        }
        Ok(Self { key: key.to_owned(), value: value.map(ToOwned::to_owned), negated })
    }

    /// `label` is the object's value for the condition's key.
    fn holds(&self, label: Option<&str>) -> bool {
        label.is_some_and(|label| self.value.as_deref().is_none_or(|value| value == label)) != self.negated
    }
}

fn id_of(record: &Record) -> Option<u64> {
    let Value::Object(fields) = record.value() else { return None };
    fields.into_iter().find_map(|field| if let ("id", Value::Count(id)) = field { Some(id) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_mean_what_they_do_in_kubectl() {
        for (text, expected) in [
            ("tier=gold", [true, false, false]),
            ("tier==gold", [true, false, false]),
            (" tier = gold", [true, false, false]),
            ("tier=a!=b", [false, true, false]),
            ("tier!=gold", [false, true, true]),
            ("tier", [true, true, false]),
            ("!tier", [false, false, true]),
        ] {
            let condition = Condition::parse(text).unwrap();
            assert_eq!(condition.key, "tier", "{text}");
            assert_eq!([Some("gold"), Some("a!=b"), None].map(|label| condition.holds(label)), expected, "{text}");
        }
    }

    #[test]
    fn an_incomplete_or_unsupported_condition_is_rejected() {
        for text in ["", " ", "!", "=gold", "tier=", "tier==", "tier!=", "!tier=gold", "tier in (gold)", "size>1"] {
            assert!(Condition::parse(text).is_err(), "{text:?}");
        }
        assert!(Condition::parse("tier in (gold").unwrap_err().contains("not supported"));
    }
}
