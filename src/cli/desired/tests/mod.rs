//! Files and plans, against a simulated cluster.

mod generated;
mod simulator;

use pflex_common::input::text_file;

use self::simulator::{apply, new_cluster};
use super::{
    export::{export, json_schema},
    model::{Cluster, Fields, Key, Problem},
    parse::parse,
    plan::{Options, plan},
    prunable,
    schema::{Field, Kind, Op, Place},
    step::{Risk, Step},
};

/// Has an object of every kind.
const SAMPLE: &str = r#"version = 1
[settings]
"pool.filling_percent" = 70
[pool.bulk]
erasure = "4+2"
compression = "lz4"
[project.shop]
quota = "100GiB"
iops = 500
[user.alice]
role = "operator"
password = "env:ALICE"
[client.app]
[backup_target.offsite]
url = "s3://backups/prod"
endpoint = "https://s3.example.com"
credentials = "file:s3.txt"
[schedule.nightly]
every = "1d"
keep = [7, 4]
at = "2:30"
on = "mon-wed"
[schedule.nightly.backup.offsite]
keep_last = 7
[volume."db.1"]
size = "10GiB"
project = "shop"
schedule = "nightly"
labels = { "app.name" = "a \"b\" \\ ü" }
[volume."db.1".mapping.app]
[alerts.webhook]
url = "env:HOOK"
[alerts.email]
server = "mail.example.org:587"
from = "pflex@example.org"
to = ["a@example.org"]
user = "pflex"
password = "env:SMTP"
"#;

fn prune_all() -> Options {
    Options { prune: prunable().collect(), resend_secrets: false }
}

fn try_plan(text: &str, cluster: &Cluster, options: &Options) -> Result<Vec<Step>, Vec<Problem>> {
    plan(&parse(text)?, cluster, options)
}

#[track_caller]
fn steps(text: &str, cluster: &Cluster, options: &Options) -> Vec<Step> {
    try_plan(text, cluster, options).unwrap_or_else(|problems| panic!("{problems:#?}\n{text}"))
}

fn sample_cluster() -> Cluster {
    let mut cluster = new_cluster();
    steps(SAMPLE, &cluster, &Options::default()).iter().for_each(|step| apply(&mut cluster, step));
    cluster
}

fn edited(old: &str, new: &str) -> String {
    assert!(SAMPLE.contains(old), "{old}");
    SAMPLE.replacen(old, new, 1)
}

#[test]
fn an_export_changes_nothing_and_rebuilds_the_configuration() {
    let cluster = sample_cluster();
    let text = export(&cluster);
    assert_eq!(steps(&text, &cluster, &prune_all()), []);
    let mut new = new_cluster();
    steps(&text, &new, &Options::default()).iter().for_each(|step| apply(&mut new, step));
    assert_eq!(export(&new), text);
    assert!(text.contains("at = \"02:30\"\non = \"mon,tue,wed\"\n") && text.contains("size = \"10GiB\""), "{text}");
    assert!(Kind::ALL.iter().all(|kind| cluster.config.keys().any(|key| key.kind == *kind)));
}

#[test]
fn every_way_to_save_or_spell_a_file_gives_the_same_configuration() {
    let expected = parse(SAMPLE).unwrap().config;
    for bytes in text_file::encodings(SAMPLE) {
        assert_eq!(parse(&text_file::decode(&bytes).unwrap()).unwrap().config, expected);
    }
    for (old, new) in [
        ("\"10GiB\"", "'10 gib'"),
        ("\"10GiB\"", "10_737_418_240"),
        ("\"1d\"", "\"24h\""),
        ("\"pool.filling_percent\" = 70", "pool.filling_percent = \"70%\""),
        ("[volume.\"db.1\".mapping.app]", "mapping = { app = { access = \"rw\" } } # the default"),
    ] {
        assert_eq!(parse(&edited(old, new)).unwrap().config, expected, "{new}");
    }
}

#[test]
fn each_mistake_is_refused_with_its_line() {
    let cluster = sample_cluster();
    for (old, new, line, part) in [
        ("version = 1", "version = 2", 1, "only `version = 1`"),
        ("version = 1", "", 1, "must begin with"),
        ("= 70", "= 700", 3, "give 1 to 100"),
        ("filling_percent\"", "filing_percent\"", 3, "did you mean `pool.filling_percent`"),
        ("\"4+2\"", "\"2+1\"", 5, "cannot change"),
        ("quota =", "quotas =", 8, "did you mean `quota`"),
        ("iops = 500", "iops = 500\npools = [\"bulk\"]", 26, "may not use pool default"),
        ("\"env:ALICE\"", "\"hunter2\"", 12, "does not belong in this file"),
        ("\"env:ALICE\"", "hunter2", 12, ""),
        ("[client.app]", "[client.app]\nproject = \"nil\"", 14, "neither the file nor the cluster has project nil"),
        ("\"1d\"", "\"6M\"", 19, "6mo"),
        ("\"2:30\"", "\"25:00\"", 21, "not a time of day"),
        ("keep_last = 7", "", 23, "give `keep_last`"),
        ("\"10GiB\"", "10", 26, "with a unit"),
        ("\"10GiB\"", "\"101GiB\"", 26, "exceed its quota"),
        ("\"10GiB\"", "\"10GiB\"\npool = \"bulk\"", 27, "pflex volume move"),
        ("\"10GiB\"", "\"10GiB\"\nkey_file = \"key\"", 27, "not encrypted"),
        ("\"10GiB\"", "\"10GiB\"\naccess_limit = \"ro\"", 31, "access_limit"),
        ("mapping.app]", "mapping.nobody]", 30, "has client nobody"),
    ] {
        let problems = try_plan(&edited(old, new), &cluster, &Options::default()).unwrap_err();
        assert!(problems.iter().any(|it| it.line == Some(line) && it.text.contains(part)), "{new}: {problems:?}");
        assert!(!format!("{problems:?}").contains("hunter2"));
    }
    assert_eq!(parse(&edited("quota =", "quotas =").replace("\"1d\"", "true")).unwrap_err().len(), 2);
}

#[test]
fn only_the_named_kinds_are_pruned_and_never_what_others_manage() {
    let mut cluster = sample_cluster();
    let claim = Key::new(Kind::Volume, "pvc-1");
    cluster.config.insert(claim.clone(), Fields::defaults(Kind::Volume).with(Field::Size, 4096_u64));
    cluster.foreign.insert(claim, "Kubernetes manages it");
    let pruning = |kind| Options { prune: [kind].into(), resend_secrets: false };
    assert_eq!(steps("version = 1", &cluster, &Options::default()), []);
    let deletions = steps("version = 1", &cluster, &pruning(Kind::Volume));
    let deleted: Vec<_> = deletions.iter().map(|step| (step.key.to_string(), step.risk())).collect();
    assert_eq!(deleted, ["mapping db.1/app", "volume db.1"].map(|key| (key.to_owned(), Some(Risk::Deletes))));
    assert!(!export(&cluster).contains("pvc-1"));
    let problem = |text, options| try_plan(text, &cluster, &options).unwrap_err().remove(0).text;
    assert!(problem("version = 1\n[volume.pvc-1]\nsize = \"1G\"", Options::default()).contains("Kubernetes"));
    assert!(problem("version = 1", prune_all()).starts_with("volume pvc-1: it needs pool default"));
}

#[test]
fn a_smaller_size_redundancy_or_retention_is_a_risk_and_a_larger_one_is_not() {
    let cluster = sample_cluster();
    for (old, new, risk) in [
        ("\"10GiB\"", "\"9GiB\"", Some(Risk::Shrinks)),
        ("\"10GiB\"", "\"11GiB\"", None),
        ("[7, 4]", "[7]", Some(Risk::Shrinks)),
        ("[7, 4]", "[7, 5]", None),
        ("[7, 4]", "[7, 4]\nsecure = true", Some(Risk::Irreversible)),
        ("keep_last = 7", "keep_daily = 30", Some(Risk::Shrinks)),
        ("[client.app]", "[client.app]\n[pool.default]\ncopies = 1", Some(Risk::Shrinks)),
        ("[client.app]", "[client.app]\n[pool.default]\ncopies = 3", None),
    ] {
        let risks: Vec<_> = steps(&edited(old, new), &cluster, &Options::default()).iter().map(Step::risk).collect();
        assert_eq!(risks, [risk], "{new}");
    }
}

#[test]
fn a_projects_credential_applies_only_its_own_objects() {
    let mut cluster = Cluster { project: Some("shop".to_owned()), ..sample_cluster() };
    cluster.config.retain(|key, _| key.kind != Kind::Backup);
    let own = steps("version = 1\n[volume.new]\nsize = \"1GiB\"", &cluster, &Options::default());
    assert!(matches!(&own[..], [step] if step.after.text(Field::Project) == "shop" && !step.needs_admin()), "{own:?}");
    for object in ["[volume.new]\nsize = \"1GiB\"\nproject = \"bank\"", "[project.shop]", "[pool.default]"] {
        let problems = try_plan(&format!("version = 1\n{object}"), &cluster, &Options::default()).unwrap_err();
        assert!(problems[0].text.contains("of project shop"), "{problems:?}");
    }
    assert!(parse(&export(&cluster)).unwrap().config.keys().all(|key| key.kind.is_open_to_projects()));
    assert!(steps("version = 1", &cluster, &prune_all()).iter().all(|step| step.key.kind.is_open_to_projects()));
}

#[test]
fn a_secret_is_read_only_if_it_must_be_sent() {
    let cluster = sample_cluster();
    let sent = |text: &str, resend_secrets| {
        let steps = steps(text, &cluster, &Options { resend_secrets, ..Options::default() });
        let sent = steps.iter().flat_map(|step| step.secrets().map(|field| step.after.text(field).to_owned()));
        sent.collect::<Vec<_>>()
    };
    assert!(sent(&edited("a@example.org", "b@example.org"), false).is_empty());
    assert_eq!(sent(&edited("mail.example.org", "smtp.example.org"), false), ["env:SMTP"]);
    assert_eq!(sent(SAMPLE, true), ["file:s3.txt", "env:HOOK", "env:SMTP", "env:ALICE"]);
}

#[test]
fn the_schema_has_every_key_that_a_file_may_have() {
    let schema = json_schema();
    let top = &schema["properties"];
    for kind in Kind::ALL {
        let object = match kind.place() {
            Place::Settings => continue,
            Place::Top => &top[kind.as_str()]["additionalProperties"],
            Place::Link { parent, table, .. } => {
                &top[parent.as_str()]["additionalProperties"]["properties"][table]["additionalProperties"]
            }
            Place::Alerts => &top["alerts"]["properties"][kind.as_str()],
        };
        assert_eq!(object["additionalProperties"], false, "{kind}");
        assert!(kind.specs().iter().all(|it| object["properties"][it.field.as_str()]["description"] == it.about));
    }
}

#[test]
fn the_guide_lists_every_key_and_its_example_applies() {
    let guide = include_str!("../../../../docs/guides/cluster-file.md");
    for spec in Kind::ALL.iter().filter(|kind| **kind != Kind::Setting).flat_map(|kind| kind.specs()) {
        assert!(guide.contains(&format!("`{}`", spec.field)), "{}", spec.field);
    }
    let example = guide.split("```toml").nth(1).unwrap().split("```").next().unwrap();
    assert!(steps(example, &new_cluster(), &Options::default()).iter().any(|step| step.key.kind == Kind::Mapping));
}

#[test]
fn ten_thousand_volumes_take_one_step_for_each_object() {
    let volumes = (0..10_000).map(|n| format!("[volume.v{n}]\nsize = \"1GiB\"\nmapping.sdc1 = {{}}\n"));
    let steps = steps(&format!("version = 1\n{}", volumes.collect::<String>()), &new_cluster(), &Options::default());
    assert!(steps.len() == 20_000 && steps.iter().all(|step| step.op == Op::Create));
}
