//! A cluster that takes steps, with the MDM's rules and side effects. It panics where the MDM would refuse.

use pflex_proto::pb::SettingRow;

use super::super::{
    model::{Cluster, Fields, Key},
    schema::{Field, Kind, Op},
    step::Step,
    value::Value,
};

/// Like a cluster from `pflex up`, without its volume.
pub(super) fn new_cluster() -> Cluster {
    let mut cluster = Cluster { domains: ["default".to_owned()].into(), ..Cluster::default() };
    for (key, value, most) in [("pool.filling_percent", 80, 100), ("rebuild.delay_ms", 600_000, 604_800_000)] {
        let row = SettingRow { key: key.to_owned(), value, default_value: value, least: 1, most, what: String::new() };
        cluster.settings.insert(key.to_owned(), row);
        cluster.config.insert(Key::new(Kind::Setting, key), Fields::default().with(Field::Value, value));
    }
    let pool = Fields::defaults(Kind::Pool).with(Field::Copies, 2_u64);
    cluster.config.insert(Key::new(Kind::Pool, "default"), with_defaults_of_the_mdm(Kind::Pool, pool));
    cluster.config.insert(Key::new(Kind::Client, "sdc1"), Fields::defaults(Kind::Client));
    cluster
}

pub(super) fn apply(cluster: &mut Cluster, step: &Step) {
    let Step { key, op, after, .. } = step;
    let old = cluster.config.remove(key);
    assert_eq!(old.is_none(), *op == Op::Create, "{step:?}");
    if *op != Op::Delete {
        let mut fields = old.clone().unwrap_or_else(|| Fields::defaults(key.kind));
        for spec in key.kind.specs() {
            if spec.op == *op || (*op == Op::Create && spec.op.is_part_of_creation()) {
                fields.copy(spec.field, after);
            }
        }
        cluster.config.insert(key.clone(), with_defaults_of_the_mdm(key.kind, fields));
    }
    for limit in [Field::Iops, Field::Bandwidth] {
        if *op == Op::Limits && old.as_ref().is_some_and(|old| old.number(limit) != after.number(limit)) {
            let own = cluster.config.iter_mut().filter(|(it, _)| it.kind == Kind::Mapping && it.name == key.name);
            own.for_each(|(_, mapping)| mapping.set(limit, after.number(limit)));
        }
    }
    for (key, fields) in &cluster.config {
        assert!(is_allowed(cluster, key, fields), "{key} is invalid after {step:#?}");
    }
}

fn with_defaults_of_the_mdm(kind: Kind, fields: Fields) -> Fields {
    let mut all = match kind {
        Kind::Pool => {
            Fields::default().with(Field::Domain, "default").with(Field::MinInSync, 1_u64).with(Field::Pgs, 0_u64)
        }
        Kind::Target => Fields::default().with(Field::Workers, Value::set(vec!["sdc1".into()])),
        _ => return fields,
    };
    kind.specs().iter().for_each(|spec| all.copy(spec.field, &fields));
    all
}

fn is_allowed(cluster: &Cluster, key: &Key, fields: &Fields) -> bool {
    let find = |kind, name: &str| cluster.config.get(&Key::new(kind, name));
    let project = fields.text(Field::Project);
    if !project.is_empty() && find(Kind::Project, project).is_none() {
        return false;
    }
    match key.kind {
        Kind::Pool => {
            fields.get(Field::Copies).is_none() || fields.number(Field::MinInSync) <= fields.number(Field::Copies)
        }
        Kind::Project => fields.texts(Field::Pools).iter().all(|pool| find(Kind::Pool, pool).is_some()),
        Kind::Target => {
            let is_free = |client: &Fields| client.text(Field::Project).is_empty();
            fields.texts(Field::Workers).iter().all(|worker| find(Kind::Client, worker).is_some_and(is_free))
        }
        Kind::Backup => find(Kind::Schedule, &key.name).and(find(Kind::Target, &key.other)).is_some(),
        Kind::Volume => {
            let pool = fields.text(Field::Pool);
            let pools = find(Kind::Project, project).map_or(&[][..], |project| project.texts(Field::Pools));
            let schedule = fields.text(Field::Schedule);
            let takes_it = |schedule: &Fields| ["", project].contains(&schedule.text(Field::Project));
            find(Kind::Pool, pool).is_some()
                && (pools.is_empty() || pools.iter().any(|name| name == pool))
                && (schedule.is_empty() || find(Kind::Schedule, schedule).is_some_and(takes_it))
        }
        Kind::Mapping => {
            let allows =
                |volume: &Fields| volume.text(Field::AccessLimit) == "rw" || fields.text(Field::Access) == "ro";
            find(Kind::Client, &key.other).is_some() && find(Kind::Volume, &key.name).is_some_and(allows)
        }
        _ => true,
    }
}
