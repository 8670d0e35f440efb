//! The action that edits an object's labels, for every kind of object that has them.

use std::collections::BTreeMap;

use pflex_proto::pb::{EntityKind, SetLabelsRequest};
use tonic::Code;

use super::{
    Action, ActionError, ActionParams, Call, Done, FieldKind, FormLocation, Prefill, Subject,
    field::{Shown, field},
    optional,
};
use crate::{cluster::Caller, web::lists::List};

pub(super) const HINT: &str = "One key=value on each line";

type Labels = BTreeMap<String, String>;

macro_rules! label_action {
    ($path:literal, $list:expr, $object:literal, $kind:ident, $is_in_row:literal) => {
        Action::new(
            $path,
            FormLocation::Object($list),
            "Edit labels",
            "Labels are for people and automation, and do not affect the cluster. Delete a line to remove its label.",
        )
        .fields(&[
            field($object, "Name", FieldKind::Object),
            optional("labels", "Labels", FieldKind::Lines).hint(HINT),
            optional("previous", "The labels before editing", FieldKind::Lines)
                .hint("If given, `labels` changes only what differs from these, and does not replace all labels")
                .shown(Shown::Baseline),
            optional("set", "Labels to add or change, keeping the others", FieldKind::Text)
                .hint("Like owner=billing,tier=gold")
                .shown(Shown::Never),
            optional("remove", "Keys to remove, keeping the others", FieldKind::Text)
                .hint("Like owner,tier")
                .shown(Shown::Never),
        ])
        .in_rows_when(|_| $is_in_row)
        .prefill(|subject| Box::pin(present(subject, EntityKind::$kind)))
        .run(|call| Box::pin(edit(call, EntityKind::$kind, $object)))
    };
}

pub(super) const ACTIONS: &[Action] = &[
    label_action!("volumes/label", List::Volumes, "volume", Volume, false),
    label_action!("schedules/label", List::Schedules, "schedule", Schedule, false),
    label_action!("pools/label", List::Pools, "pool", Pool, false),
    label_action!("servers/label", List::Servers, "server", Sds, false),
    label_action!("devices/label", List::Devices, "device", Device, false),
    label_action!("clients/label", List::Clients, "client", Sdc, false),
    // These objects have no pages, so their rows offer the action.
    label_action!("domains/label", List::DOMAINS, "domain", Domain, true),
    label_action!("fault-sets/label", List::FAULT_SETS, "fault_set", FaultSet, true),
];

async fn present(subject: &Subject<'_>, kind: EntityKind) -> Result<Prefill, ActionError> {
    let labels = read(&subject.viewer.caller, kind, subject.name).await?;
    let lines: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    Ok(Prefill::default().value("labels", lines.join("\n")).value("previous", lines.join("\n")))
}

async fn edit(Call { caller, params, .. }: Call<'_>, kind: EntityKind, object: &str) -> Result<Done, ActionError> {
    let name = params.text(object)?;
    let changes = changes(params, &read(caller, kind, &name).await?)?;
    write(caller, kind, &name, changes)
        .await
        .map_err(|error| error.at_if(Code::InvalidArgument, "labels").at_if(Code::ResourceExhausted, "labels"))?;
    Ok(Done::new(format!("The labels of {} {name} were saved.", object.replace('_', " "))))
}

/// Returns the labels that differ from `present`. An empty value removes a label.
fn changes(params: &ActionParams, present: &Labels) -> Result<Labels, ActionError> {
    if !["labels", "set", "remove"].iter().any(|field| params.has(field)) {
        return Err(ActionError::InvalidValue("give `labels`, `set` or `remove`".to_owned()));
    }
    let mut changes = Labels::new();
    if params.has("labels") {
        // What someone else has changed since the form was shown stays, unless the user has changed it too.
        let previous = if params.has("previous") { parse(params, "previous", &['\n'])? } else { present.clone() };
        changes.extend(previous.keys().map(|key| (key.clone(), String::new())));
        changes.extend(parse(params, "labels", &['\n'])?);
        changes.retain(|key, value| previous.get(key) != Some(&*value));
    }
    changes.extend(parse(params, "set", &['\n', ','])?);
    changes.extend(params.raw("remove").split(',').map(|key| (key.trim().to_owned(), String::new())));
    changes.retain(|key, value| match present.get(key) {
        Some(old) => value.is_empty() || old.trim() != value,
        None => !value.is_empty(),
    });
    Ok(changes)
}

/// Parses a parameter's `key=value` pairs.
pub(super) fn parse(params: &ActionParams, field: &str, separators: &[char]) -> Result<Labels, ActionError> {
    let label = |text: &str| match text.split_once('=').map(|(key, value)| (key.trim(), value.trim())) {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(ActionError::field(field, format!("must be key=value pairs, got “{text:.40}”"))),
    };
    params.raw(field).split(separators).map(str::trim).filter(|text| !text.is_empty()).map(label).collect()
}

async fn read(caller: &Caller, kind: EntityKind, name: &str) -> Result<Labels, ActionError> {
    let rows = caller.properties(kind, name).await?.rows;
    Ok(rows.into_iter().flat_map(|row| row.labels).collect())
}

pub(super) async fn write(caller: &Caller, kind: EntityKind, name: &str, changes: Labels) -> Result<(), ActionError> {
    if !changes.is_empty() {
        let labels = changes.into_iter().collect();
        let request = SetLabelsRequest { request: None, kind: kind.into(), name: name.to_owned(), labels };
        caller.set_labels(request).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_replace_the_present_ones_and_set_and_remove_keep_the_others() {
        let present = Labels::from([("a".into(), "1,b=2".into()), ("c".into(), "3".into())]);
        let changed = |body| changes(&ActionParams::from_json(body).unwrap(), &present).map(|labels| json!(labels));
        assert_eq!(changed(json!({"labels": "a=1,b=2\r\n d = 4\r\n"})).unwrap(), json!({"c": "", "d": "4"}));
        assert_eq!(changed(json!({"labels": ""})).unwrap(), json!({"a": "", "c": ""}));
        assert_eq!(changed(json!({"set": "c=3,e=5", "remove": "a, x"})).unwrap(), json!({"a": "", "e": "5"}));
        assert_eq!(changed(json!({"labels": "gold"})).unwrap_err().field_name(), Some("labels"));
        assert!(changed(json!({"lables": "a=1"})).is_err(), "a misspelled field must not clear the labels");
    }

    #[test]
    fn a_form_changes_only_what_its_user_changed() {
        let present = [("changed", "2"), ("added", "1"), ("edited", "1"), ("deleted", "1")];
        let present = Labels::from(present.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let form =
            json!({"previous": "changed=1\ngone=1\nedited=1\ndeleted=1", "labels": "changed=1\ngone=1\nedited=2"});
        let changed = changes(&ActionParams::from_json(form).unwrap(), &present).unwrap();
        assert_eq!(json!(changed), json!({"edited": "2", "deleted": ""}));
    }
}
