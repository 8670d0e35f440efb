//! The actions of backups and replication.
//!
//! An action that takes a secret has no `risk` or `ask`, because a confirmation page repeats all fields, and does not
//! use `ActionParams::parsed` for it, because its error quotes the value.

mod backup_schedules;
mod backup_targets;
mod backups;
mod failover;
mod peers;
mod replications;

use std::time::Duration;

use pflex_common::mdm::CallTimeouts;

use super::{Action, ActionError, ActionParams, Field, FieldKind, Prefill, Subject, field, optional, prefill::exact};
use crate::{
    cluster::Caller,
    web::{lists::List, percent_encode},
};

pub(super) const TABLES: &[&[Action]] = &[
    backups::ACTIONS,
    backup_targets::ACTIONS,
    backup_schedules::ACTIONS,
    replications::ACTIONS,
    failover::ACTIONS,
    peers::ACTIONS,
];

/// Deadline of a call that waits for a worker or a snapshot. Proxies commonly give up after a minute.
const WORKER_TIMEOUT: Duration = Duration::from_secs(50);
const MINUTE_MS: u64 = 60_000;

/// The heading of these actions on a volume's page.
const VOLUME_GROUP: &str = "Off-site";
const CONFIRM: Field = field("again", "Type its name", FieldKind::ConfirmName);
const BANDWIDTH: Field = optional("bandwidth", "Bandwidth", FieldKind::Size).hint("Like 100MB/s; 0 is unlimited");
/// The HTTP API accepts an empty value for the cluster's only target.
const TARGET: Field = optional("target", "Target", FieldKind::Existing);

fn with_worker_timeout(caller: &Caller) -> Caller {
    caller.clone().with_timeouts(CallTimeouts { deadline: WORKER_TIMEOUT, attempt: WORKER_TIMEOUT })
}

/// Offers the targets in the field `target`, and withholds the form if there is none.
async fn target_choices(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(choose("target", subject.poll.offsite.targets.iter().map(|target| &target.name).collect()))
}

/// Offers `names` in an optional field with the first one selected, and withholds the form if there is none.
fn choose(field: &'static str, names: Vec<&String>) -> Prefill {
    match names.first() {
        Some(first) => Prefill::default().value(field, first).choices(field, names),
        None => Prefill::withheld(),
    }
}

fn page_of(list: List, name: &str) -> String {
    format!("{}/{}", list.path(), percent_encode(name))
}

/// Returns an optional parameter, trimmed and of any length.
fn trimmed(params: &ActionParams, name: &str) -> String {
    params.raw(name).trim().to_owned()
}

/// Splits a parameter at commas and white space.
fn items<'a>(params: &'a ActionParams, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    params.raw(name).split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|item| !item.is_empty())
}

/// Splits a parameter of the form `A,B=C` into pairs, whose second part may be empty.
fn pairs<'a>(params: &'a ActionParams, name: &str) -> impl Iterator<Item = (String, String)> + use<'a> {
    let pairs = items(params, name).map(|item| item.split_once('=').unwrap_or((item, "")));
    pairs.map(|(first, second)| (first.to_owned(), second.to_owned()))
}

/// Parses an interval in minutes; `0` stands for none.
fn interval_minutes(params: &ActionParams, name: &str) -> Result<u32, ActionError> {
    if params.raw(name).trim() == "0" { Ok(0) } else { super::schedules::minutes(params, name) }
}

fn exact_duration(ms: u64) -> String {
    exact(ms, &[(24 * 60 * MINUTE_MS, "d"), (60 * MINUTE_MS, "h"), (MINUTE_MS, "m"), (1_000, "s"), (1, "ms")])
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::UserRole;
    use serde_json::json;

    use super::*;

    fn all() -> impl Iterator<Item = &'static Action> {
        TABLES.iter().copied().flatten()
    }

    #[test]
    fn a_secret_is_masked_and_never_reaches_a_confirmation_page() {
        let secrets = ["access_key_id", "secret_access_key", "session_token", "encryption_key", "token"];
        let fields = all().flat_map(|action| action.fields.iter().map(move |field| (action, field)));
        let found: Vec<_> = fields.filter(|(_, field)| secrets.contains(&field.name)).collect();
        assert!(found.len() >= secrets.len());
        for (action, field) in found {
            assert!(matches!(field.kind, FieldKind::Secret | FieldKind::Password), "{} {}", action.path, field.name);
            assert!(action.risk.is_none() && action.question.is_none(), "{}", action.path);
        }
    }

    #[test]
    fn administrators_alone_choose_where_data_goes_and_what_is_lost() {
        for action in all() {
            let is_admin = action.path.starts_with("backup-targets/")
                || action.path.starts_with("peers/")
                || action.path == "backup-schedules/set"
                || ["backups/delete", "backups/create-metadata", "replications/failover", "replications/demote"]
                    .contains(&action.path);
            assert_eq!(action.role, if is_admin { UserRole::Admin } else { UserRole::Operator }, "{}", action.path);
        }
    }

    #[test]
    fn lists_and_intervals_are_parsed_as_they_are_shown() {
        let params = ActionParams::from_json(json!({"list": " a, b=h:1\r\nc ", "none": 0})).unwrap();
        let expected = [("a", ""), ("b", "h:1"), ("c", "")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(pairs(&params, "list").collect::<Vec<_>>(), expected);
        assert_eq!(interval_minutes(&params, "none").unwrap(), 0);
        for ms in [15_000, 15_500, 90 * MINUTE_MS, 48 * 60 * MINUTE_MS] {
            let params = ActionParams::from_json(json!({"rpo": exact_duration(ms)})).unwrap();
            assert_eq!(params.duration_ms("rpo").unwrap(), ms);
        }
    }
}
