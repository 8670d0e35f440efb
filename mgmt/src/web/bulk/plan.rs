//! Turns a selection into calls of a single action. Pure.

use super::definitions::{BulkAction, Scope};
use crate::web::{
    action::ActionParams,
    lists::{
        List,
        table::{Cell, Text},
    },
};

/// What a bulk action does for one object, mapping or group.
pub(super) struct Step {
    pub(super) object: String,
    /// The action's parameters, or why it is not called.
    pub(super) params: Result<ActionParams, &'static str>,
}

/// Plans the steps for the objects `names`. `rows` are those of them that exist; `form` has the inputs.
pub(super) fn steps(bulk: &BulkAction, names: &[&str], rows: &[Vec<Cell>], form: &ActionParams) -> Vec<Step> {
    let step = |object: String, own: &[(&str, &str)]| {
        let inputs = bulk.inputs.iter().map(|input| (input.name, form.raw(input.name)));
        let pairs = inputs.filter(|(_, value)| !value.is_empty()).chain(own.iter().copied());
        let pairs: Vec<_> = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Step { object, params: Ok(pairs.into()) }
    };
    // A group includes the objects that no longer exist, so that it fails as a whole.
    if let Scope::Together(field) = bulk.scope {
        return vec![step(names.join(", "), &[(field, &names.join(","))])];
    }
    let of_object = |name: &str| {
        let skip = |why| vec![Step { object: name.to_owned(), params: Err(why) }];
        let Some(row) = rows.iter().find(|row| row[0].text() == name) else { return skip("It no longer exists.") };
        match bulk.scope {
            Scope::Each(field) if bulk.confirmation(1).is_some() => {
                vec![step(name.to_owned(), &[(field, name), ("again", name)])]
            }
            Scope::Each(field) | Scope::Together(field) => vec![step(name.to_owned(), &[(field, name)])],
            Scope::EachMapping => {
                let chosen = form.raw("client");
                let clients = mapped_clients(row).filter(|client| chosen.is_empty() || *client == chosen);
                let unmap = |client| step(format!("{name} on {client}"), &[("volume", name), ("client", client)]);
                match clients.map(unmap).collect::<Vec<_>>() {
                    steps if !steps.is_empty() => steps,
                    _ if chosen.is_empty() => skip("It is not mapped."),
                    _ => skip("It is not mapped to this client."),
                }
            }
        }
    };
    names.iter().copied().flat_map(of_object).collect()
}

/// Returns the clients in a volume's row, without the access mode that may follow a name.
pub(super) fn mapped_clients(row: &[Cell]) -> impl Iterator<Item = &str> {
    let cell = List::Volumes.columns().iter().zip(row).find(|(column, _)| column.key == "mapped_to");
    let names = if let Some((_, Cell::Text(Text::Names(names)))) = cell { names.as_slice() } else { &[] };
    names.iter().filter_map(|name| name.split(' ').next())
}

#[cfg(test)]
mod tests {
    use super::{super::definitions::BULK_ACTIONS, *};

    /// `db` is mapped to two clients and `web` to none; `gone` was deleted after it was selected.
    fn planned(verb: &str, form: &[(&str, &str)]) -> Vec<String> {
        let row = |name: &str, clients: &[&str]| {
            let clients = Cell::Text(Text::Names(clients.iter().map(ToString::to_string).collect()));
            vec![Cell::Text(name.into()), Cell::Integer(0_u64.into()), Cell::Text("".into()), clients]
        };
        let rows = [row("db", &["a", "b (read-only)"]), row("web", &[])];
        let form: Vec<_> = form.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let bulk = BULK_ACTIONS.iter().find(|bulk| bulk.verb == verb).unwrap();
        let describe = |step: Step| match step.params {
            Ok(params) => params.pairs().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "),
            Err(why) => format!("{}: {why}", step.object),
        };
        steps(bulk, &["db", "web", "gone"], &rows, &form.into()).into_iter().map(describe).collect()
    }

    const GONE: &str = "gone: It no longer exists.";

    #[test]
    fn unmapping_covers_every_mapping_or_those_of_one_client() {
        assert_eq!(planned("unmap", &[]), ["client=a volume=db", "client=b volume=db", "web: It is not mapped.", GONE]);
        let one = planned("unmap", &[("client", "b")]);
        assert_eq!(one, ["client=b volume=db", "web: It is not mapped to this client.", GONE]);
    }

    #[test]
    fn a_group_keeps_a_missing_member_and_other_fields_are_not_passed_on() {
        assert_eq!(planned("snapshot", &[("name", "n"), ("csrf", "x")]), ["name=n volumes=db,web,gone"]);
        assert_eq!(planned("delete", &[("volume", "other")]), ["again=db volume=db", "again=web volume=web", GONE]);
    }
}
