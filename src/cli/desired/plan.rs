//! Finds the steps that make a cluster match a file. Pure.
//!
//! **Invariant:** every step is valid in the state that the earlier ones leave, and a plan depends only on the file and
//! the cluster. So an interrupted apply needs no record: the next plan is the rest.

use std::collections::BTreeSet;

use super::{
    check,
    model::{Cluster, Config, Fields, File, Key, LIMITS, Problem, THRESHOLDS, inherited_limit, links, of_kind},
    schema::{Field, Kind, Omitted, Op},
    step::Step,
    value::Value,
};

const DEFAULT_COPIES: u32 = 2;

#[derive(Default, Debug)]
pub(super) struct Options {
    /// The kinds whose objects are deleted if the file lacks them.
    pub(super) prune: BTreeSet<Kind>,
    pub(super) resend_secrets: bool,
}

pub(super) fn plan(file: &File, cluster: &Cluster, options: &Options) -> Result<Vec<Step>, Vec<Problem>> {
    let refused = check::ownership(file, cluster);
    if !refused.is_empty() {
        return Err(refused);
    }
    let wanted = complete(file, cluster, options);
    let is_pruned = |key: &Key| options.prune.contains(&key.kind) && !wanted.contains_key(key);
    // A link goes with its parent.
    let is_doomed = |key: &&Key| is_pruned(key) || key.ends().is_some_and(|[parent, _]| is_pruned(&parent));
    let doomed = cluster.managed().map(|(key, _)| key).filter(is_doomed).cloned().collect();
    let mut planner =
        Planner { wanted: &wanted, doomed, cluster, options, state: cluster.config.clone(), steps: vec![] };
    planner.foundations();
    planner.volumes();
    planner.remainder();
    let problems = check::outcome(file, cluster, &wanted, &planner.state, &planner.steps);
    if problems.is_empty() { Ok(planner.steps) } else { Err(problems) }
}

/// Fills in the keys that depend on the cluster, and spells values as the cluster reports them.
fn complete(file: &File, cluster: &Cluster, options: &Options) -> Config {
    let mut wanted = file.config.clone();
    let resets = options.prune.contains(&Kind::Setting) && cluster.may_manage(Kind::Setting);
    for (name, row) in cluster.settings.iter().filter(|_| resets) {
        let default = || Fields::default().with(Field::Value, row.default_value);
        wanted.entry(Key::new(Kind::Setting, name)).or_insert_with(default);
    }
    for (key, fields) in &mut wanted {
        if let Some(project) = cluster.project.as_deref().filter(|_| key.kind.spec(Field::Project).is_some()) {
            fields.set(Field::Project, project);
        }
    }
    let given = wanted.clone();
    let find = |key: &Key| given.get(key).or_else(|| cluster.config.get(key));
    for (key, fields) in &mut wanted {
        let number_of = |kind, name: &str, field| find(&Key::new(kind, name)).map_or(0, |it| it.number(field));
        match key.kind {
            Kind::Mapping => {
                for limit in LIMITS {
                    if fields.get(limit).is_none() {
                        fields.set(limit, inherited_limit(find, &key.name, limit));
                    }
                }
            }
            // The MDM reports only the values in effect.
            Kind::Backup if fields.number(Field::Every) <= number_of(Kind::Schedule, &key.name, Field::Every) => {
                fields.set(Field::Every, 0_u64);
            }
            Kind::Pool => {
                for (field, setting) in THRESHOLDS {
                    if fields.number(field) == number_of(Kind::Setting, setting, Field::Value) {
                        fields.set(field, 0_u64);
                    }
                }
                let is_replicated = fields.text(Field::Erasure).is_empty();
                if is_replicated && fields.get(Field::Copies).is_none() && !cluster.config.contains_key(key) {
                    fields.set(Field::Copies, DEFAULT_COPIES);
                }
            }
            _ => {}
        }
        for spec in key.kind.specs().iter().filter(|spec| spec.omitted == Omitted::Derived) {
            if let Some(now) = cluster.config.get(key).filter(|_| fields.get(spec.field).is_none()) {
                fields.copy(spec.field, now);
            }
        }
    }
    wanted
}

struct Planner<'a> {
    wanted: &'a Config,
    doomed: Vec<Key>,
    cluster: &'a Cluster,
    options: &'a Options,
    /// The cluster after the steps so far.
    state: Config,
    steps: Vec<Step>,
}

impl Planner<'_> {
    /// What volumes refer to. Where two objects constrain each other, the constraint is loosened here, and tightened in
    /// [`Self::remainder`].
    fn foundations(&mut self) {
        self.update(Kind::Setting, &[Op::Configure]);
        self.create(Kind::Pool);
        self.update_if(Kind::Pool, Op::MinInSync, lowers(Field::MinInSync));
        self.update(Kind::Pool, &[Op::Copies, Op::Compression, Op::Thresholds, Op::Labels]);
        self.create(Kind::Project);
        self.update_to(Kind::Project, Op::Configure, |now, wanted| {
            let pools = [now, wanted].map(|fields| fields.texts(Field::Pools));
            let both = if pools.iter().any(|names| names.is_empty()) { Vec::new() } else { pools.concat() };
            Some(wanted.clone().with(Field::Pools, Value::set(both)))
        });
        self.create(Kind::Client);
        self.update(Kind::Client, &[Op::Labels]);
        // A worker must be outside all projects.
        self.update_if(Kind::Client, Op::Project, |_, wanted| wanted.text(Field::Project).is_empty());
        self.converge(Kind::Target);
        self.converge(Kind::Schedule);
        self.update(Kind::Schedule, &[Op::State, Op::Labels]);
        // A project's schedule takes only that project's volumes.
        self.update_to(Kind::Schedule, Op::Project, |now, wanted| {
            differ(now, wanted, Field::Project).then(|| wanted.clone().with(Field::Project, ""))
        });
    }

    /// Access is revoked before it is granted, so that a volume that changes hands never has two writers.
    fn volumes(&mut self) {
        self.delete(Kind::Mapping);
        self.update_if(Kind::Mapping, Op::Configure, |now, wanted| {
            differ(now, wanted, Field::Access) && wanted.is_read_only(Field::Access)
        });
        self.update_if(Kind::Volume, Op::Resize, lowers(Field::Size));
        self.update_to(Kind::Volume, Op::Schedule, |now, wanted| {
            let changes_both = differ(now, wanted, Field::Project) && differ(now, wanted, Field::Schedule);
            changes_both.then(|| wanted.clone().with(Field::Schedule, ""))
        });
        self.create(Kind::Volume);
        self.update(Kind::Volume, &[Op::Project, Op::Resize, Op::AccessLimit, Op::Limits, Op::Schedule, Op::Labels]);
        self.converge(Kind::Mapping);
    }

    /// Data is deleted only after the rest has succeeded. Users change late, because one of them is the caller.
    fn remainder(&mut self) {
        [Kind::Backup, Kind::Webhook, Kind::Email].into_iter().for_each(|kind| self.converge(kind));
        let unused = [Kind::Backup, Kind::Volume, Kind::Schedule, Kind::Target, Kind::Webhook, Kind::Email];
        unused.into_iter().for_each(|kind| self.delete(kind));
        self.update(Kind::Schedule, &[Op::Project]);
        self.update(Kind::Client, &[Op::Project]);
        self.update(Kind::Project, &[Op::Configure]);
        self.converge(Kind::User);
        self.update(Kind::User, &[Op::State]);
        [Kind::User, Kind::Project, Kind::Pool].into_iter().for_each(|kind| self.delete(kind));
        // The MDM refuses these until added replicas are in sync, which must not hold up the rest.
        self.update(Kind::Pool, &[Op::MinInSync, Op::Pgs]);
    }

    fn converge(&mut self, kind: Kind) {
        self.create(kind);
        self.update(kind, &[Op::Configure]);
        for (key, wanted) in of_kind(self.wanted, kind).filter(|_| self.options.resend_secrets) {
            let step = Step { key: key.clone(), op: Op::Secrets, before: wanted.clone(), after: wanted.clone() };
            if self.cluster.config.contains_key(key) && step.secrets().next().is_some() {
                self.steps.push(step);
            }
        }
    }

    fn create(&mut self, kind: Kind) {
        for (key, wanted) in of_kind(self.wanted, kind) {
            if self.state.contains_key(key) {
                continue;
            }
            let mut after = Fields::defaults(kind);
            // What a project's credential creates belongs to that project.
            let is_adopted = |op| op == Op::Project && self.cluster.project.is_some();
            for spec in kind.specs().iter().filter(|spec| spec.op.is_part_of_creation() || is_adopted(spec.op)) {
                after.copy(spec.field, wanted);
            }
            self.push(key, Op::Create, after);
        }
    }

    fn update(&mut self, kind: Kind, ops: &[Op]) {
        ops.iter().for_each(|op| self.update_if(kind, *op, |_, _| true));
    }

    fn update_if(&mut self, kind: Kind, op: Op, applies: impl Fn(&Fields, &Fields) -> bool) {
        self.update_to(kind, op, |now, wanted| applies(now, wanted).then(|| wanted.clone()));
    }

    /// Sets the keys of `op` to those of `goal`, which gets the present and the wanted object.
    fn update_to(&mut self, kind: Kind, op: Op, goal: impl Fn(&Fields, &Fields) -> Option<Fields>) {
        let specs = || kind.specs().iter().filter(|spec| spec.op == op || spec.op == Op::Secrets);
        for (key, wanted) in of_kind(self.wanted, kind) {
            let Some(now) = self.state.get(key) else { continue };
            let Some(goal) = goal(now, wanted) else { continue };
            if specs().any(|spec| spec.of.differs(now.get(spec.field), goal.get(spec.field))) {
                let mut after = now.clone();
                specs().for_each(|spec| after.copy(spec.field, &goal));
                self.push(key, op, after);
            }
        }
    }

    fn delete(&mut self, kind: Kind) {
        for key in self.doomed.iter().filter(|key| key.kind == kind) {
            let before = self.state.remove(key).unwrap_or_default();
            self.steps.push(Step { key: key.clone(), op: Op::Delete, before, after: Fields::default() });
        }
    }

    fn push(&mut self, key: &Key, op: Op, after: Fields) {
        let before = self.state.insert(key.clone(), after.clone()).unwrap_or_default();
        let step = Step { key: key.clone(), op, before, after };
        // A volume's new limit replaces that of each of its mappings.
        for limit in LIMITS.into_iter().filter(|limit| op == Op::Limits && step.changes(*limit)) {
            let limited = links(&self.state, Kind::Mapping, &key.name)
                .map(|(key, fields)| (key.clone(), fields.clone().with(limit, step.after.number(limit))));
            let limited: Vec<_> = limited.collect();
            self.state.extend(limited);
        }
        self.steps.push(step);
    }
}

fn differ(now: &Fields, wanted: &Fields, field: Field) -> bool {
    now.get(field) != wanted.get(field)
}

fn lowers(field: Field) -> impl Fn(&Fields, &Fields) -> bool {
    move |now, wanted| wanted.number(field) < now.number(field)
}
