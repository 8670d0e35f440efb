//! Finds, before the first change, why a cluster would refuse a part of a plan. Pure.

use std::collections::{BTreeMap, BTreeSet};

use pflex_admin::pool::Scheme;

use super::{
    model::{Cluster, Config, Fields, File, Key, Problem, of_kind},
    parse::suggest,
    schema::{Field, Kind, Op},
    step::Step,
    value::Type,
};

/// Finds the objects of the file that are not the caller's to describe.
pub(super) fn ownership(file: &File, cluster: &Cluster) -> Vec<Problem> {
    let refusal = |(key, fields): (&Key, &Fields)| {
        let project = fields.text(Field::Project);
        if let Some(own) = &cluster.project
            && !(cluster.may_manage(key.kind) && (project.is_empty() || project == own))
        {
            let why =
                format!("your credential applies only the volumes, mappings, schedules and clients of project {own}");
            return Some(file.problem(key, Some(Field::Project), why));
        }
        let unread = cluster.unread.get(&key.kind).cloned();
        let why = unread.or_else(|| cluster.foreign.get(key).map(|why| format!("{why}; remove it from the file")))?;
        Some(file.problem(key, None, why))
    };
    file.config.iter().filter_map(refusal).collect()
}

/// Checks the `steps` towards `wanted`, and the configuration `end` that they leave.
pub(super) fn outcome(file: &File, cluster: &Cluster, wanted: &Config, end: &Config, steps: &[Step]) -> Vec<Problem> {
    let mut check = Check { file, cluster, end, problems: Vec::new() };
    for (key, fields) in wanted {
        check.fixed_keys(key, fields);
        check.object(key, fields);
    }
    for (key, fields) in end {
        check.references(key, fields);
        check.neighbours(key, fields);
    }
    steps.iter().for_each(|step| check.step(step));
    check.quotas(steps);
    check.problems
}

struct Check<'a> {
    file: &'a File,
    cluster: &'a Cluster,
    end: &'a Config,
    problems: Vec<Problem>,
}

impl<'a> Check<'a> {
    fn fixed_keys(&mut self, key: &Key, wanted: &Fields) {
        let Some(now) = self.cluster.config.get(key) else { return };
        for spec in key.kind.specs().iter().filter(|spec| spec.op == Op::Create) {
            let field = spec.field;
            let Some(value) = now.get(field).filter(|now| spec.of.differs(Some(now), wanted.get(field))) else {
                continue;
            };
            let why = match field {
                Field::KeyFile if now.text(field).is_empty() => "it is not encrypted; remove `key_file`".to_owned(),
                Field::KeyFile => "it is encrypted; give its `key_file`".to_owned(),
                Field::Pool => format!("it is in pool {}; move it with `pflex volume move`", now.text(field)),
                _ => format!("it has `{field} = {}`, which cannot change", spec.of.write(value)),
            };
            self.refuse(key, field, why);
        }
    }

    fn object(&mut self, key: &Key, wanted: &Fields) {
        let cluster = self.cluster;
        match key.kind {
            Kind::Setting => match cluster.settings.get(&key.name) {
                Some(row) if (row.least..=row.most).contains(&wanted.number(Field::Value)) => {}
                Some(row) => self.refuse(key, Field::Value, format!("give {} to {}", row.least, row.most)),
                None => {
                    let hint = suggest(&key.name, cluster.settings.keys().map(String::as_str));
                    self.refuse(key, Field::Value, format!("the cluster has no such setting; {hint}"));
                }
            },
            Kind::Pool => {
                let domain = wanted.text(Field::Domain);
                if domain.is_empty() && cluster.domains.len() != 1 {
                    self.refuse(key, Field::Domain, "give its `domain`; see `pflex domain list`");
                } else if !domain.is_empty() && !cluster.domains.contains(domain) {
                    self.refuse(key, Field::Domain, format!("there is no domain {domain}; see `pflex domain create`"));
                }
                let scheme = wanted.text(Field::Erasure).parse::<Scheme>();
                let copies = scheme.map_or(wanted.number(Field::Copies), |scheme| scheme.parity_shards() as u64 + 1);
                if wanted.number(Field::MinInSync) > copies {
                    self.refuse(key, Field::MinInSync, format!("`min_in_sync` must be at most {copies}, its copies"));
                }
                let present = cluster.pg_counts.get(&key.name).copied().unwrap_or(0);
                if (1..present).contains(&wanted.count(Field::Pgs)) {
                    self.refuse(key, Field::Pgs, format!("it has {present} placement groups, which cannot be merged"));
                }
            }
            _ => {}
        }
    }

    fn references(&mut self, key: &Key, fields: &Fields) {
        let mut named: Vec<_> = key.ends().into_iter().flatten().map(|end| (None, end)).collect();
        for spec in key.kind.specs() {
            let field = Some(spec.field);
            match spec.of {
                Type::Name(kind) => named.push((field, Key::new(kind, fields.text(spec.field)))),
                Type::Names(kind) => {
                    named.extend(fields.texts(spec.field).iter().map(|it| (field, Key::new(kind, it))))
                }
                _ => {}
            }
        }
        for (field, other) in named.iter().filter(|(_, other)| !other.name.is_empty() && !self.end.contains_key(other))
        {
            if self.cluster.config.contains_key(other) {
                let why = format!("it needs {other}, which --prune would delete; add that to the file");
                self.problems.push(self.file.problem(key, *field, why));
            } else if self.file.config.contains_key(key) {
                self.problems.push(self.file.problem(
                    key,
                    *field,
                    format!("neither the file nor the cluster has {other}"),
                ));
            }
        }
    }

    /// Checks the rules between two objects, if the file has one of them.
    fn neighbours(&mut self, key: &Key, fields: &Fields) {
        let project = fields.text(Field::Project);
        match key.kind {
            Kind::Volume => {
                let pool = fields.text(Field::Pool);
                let pools = self.neighbour(key, Kind::Project, project).map(|it| it.texts(Field::Pools));
                if pools.is_some_and(|pools| !pools.is_empty() && !pools.iter().any(|name| name == pool)) {
                    self.refuse(key, Field::Pool, format!("its project {project} may not use pool {pool}"));
                }
                let schedule = fields.text(Field::Schedule);
                let owner = self.neighbour(key, Kind::Schedule, schedule).map_or("", |it| it.text(Field::Project));
                if !owner.is_empty() && owner != project {
                    self.refuse(key, Field::Schedule, format!("schedule {schedule} is only for project {owner}"));
                }
            }
            Kind::Mapping => {
                let volume = self.neighbour(key, Kind::Volume, &key.name);
                if volume.is_some_and(|it| it.is_read_only(Field::AccessLimit)) && !fields.is_read_only(Field::Access) {
                    self.refuse(key, Field::Access, "it is read-write, but the volume's `access_limit` is \"ro\"");
                }
            }
            Kind::Target => {
                for worker in fields.texts(Field::Workers) {
                    if self.neighbour(key, Kind::Client, worker).is_some_and(|it| !it.text(Field::Project).is_empty()) {
                        self.refuse(key, Field::Workers, format!("client {worker} belongs to a project"));
                    }
                }
            }
            _ => {}
        }
    }

    fn neighbour(&self, of: &Key, kind: Kind, name: &str) -> Option<&'a Fields> {
        let other = Key::new(kind, name);
        self.end.get(&other).filter(|_| self.file.config.contains_key(of) || self.file.config.contains_key(&other))
    }

    fn step(&mut self, step: &Step) {
        let Step { key, before, after, .. } = step;
        let lacks = |field| after.text(field).is_empty();
        match (key.kind, step.op) {
            (Kind::User, Op::Create) if lacks(Field::Password) => {
                self.refuse(key, Field::Password, "a new user needs `password`");
            }
            (Kind::User, Op::Delete) if key.name == self.cluster.caller => {
                self.refuse(key, Field::Role, "--prune would delete your own account; add it to the file");
            }
            (Kind::Target, Op::Create) if after.text(Field::Url).starts_with("s3://") && lacks(Field::Credentials) => {
                self.refuse(key, Field::Credentials, "a new bucket needs `credentials`");
            }
            (Kind::Schedule, Op::State) if before.flag(Field::Secure) && !after.flag(Field::Secure) => {
                self.refuse(key, Field::Secure, "it is secure, which cannot be undone; give `secure = true`");
            }
            (Kind::Volume, Op::Delete) if self.cluster.replicated.contains(&key.name) => {
                self.refuse(key, Field::Size, "--prune cannot delete it while it is replicated; add it to the file");
            }
            _ => {}
        }
    }

    /// Follows the plan, because volumes are deleted only after others have grown. A project that is above its quota is
    /// no problem as long as it gets nothing more.
    fn quotas(&mut self, steps: &[Step]) {
        let mut used = BTreeMap::<&str, u64>::new();
        for (_, volume) in of_kind(&self.cluster.config, Kind::Volume) {
            let bytes = used.entry(volume.text(Field::Project)).or_default();
            *bytes = bytes.saturating_add(volume.number(Field::Size));
        }
        let mut exceeded = BTreeSet::new();
        for step @ Step { key, before, after, .. } in steps.iter().filter(|step| step.key.kind == Kind::Volume) {
            let freed = used.entry(before.text(Field::Project)).or_default();
            *freed = freed.saturating_sub(before.number(Field::Size));
            let project = after.text(Field::Project);
            let bytes = used.entry(project).or_default();
            *bytes = bytes.saturating_add(after.number(Field::Size));
            let quota = self.end.get(&Key::new(Kind::Project, project)).map_or(0, |it| it.number(Field::Quota));
            let grows = step.changes(Field::Project) || after.number(Field::Size) > before.number(Field::Size);
            if grows && (1..*bytes).contains(&quota) && exceeded.insert(project) {
                let quota = Type::Size.write(&quota.into());
                self.refuse(key, Field::Size, format!("project {project} would exceed its quota of {quota}"));
            }
        }
    }

    fn refuse(&mut self, key: &Key, field: Field, why: impl std::fmt::Display) {
        self.problems.push(self.file.problem(key, Some(field), why));
    }
}
