//! One change of one object, and what it destroys. Pure.

use super::{
    model::{Fields, Key},
    parse::RETENTION,
    schema::{Field, Kind, Op, Spec},
    value::Type,
};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    pub(super) key: Key,
    pub(super) op: Op,
    /// The whole object before the step; empty for a new one.
    pub(super) before: Fields,
    /// The whole object after the step; empty for a deleted one.
    pub(super) after: Fields,
}

/// Why a step needs a confirmation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Risk {
    Deletes,
    /// It reduces a size, a redundancy or a retention, and so also needs `--shrink`.
    Shrinks,
    Irreversible,
}

impl Step {
    pub(super) const fn verb(&self) -> &'static str {
        match self.op {
            Op::Create => "create",
            Op::Delete => "delete",
            _ => "change",
        }
    }

    pub(super) fn changes(&self, field: Field) -> bool {
        self.before.get(field) != self.after.get(field)
    }

    /// Returns the keys to show. A creation omits those that have their default.
    pub(super) fn shown(&self) -> impl Iterator<Item = &'static Spec> {
        self.key.kind.specs().iter().filter(|spec| {
            let after = self.after.get(spec.field);
            match self.op {
                Op::Delete => false,
                Op::Create | Op::Secrets => {
                    (self.op == Op::Create || spec.op == Op::Secrets)
                        && after.is_some_and(|value| Some(value) != spec.default().as_ref())
                }
                _ => spec.of.differs(self.before.get(spec.field), after),
            }
        })
    }

    pub(super) fn risk(&self) -> Option<Risk> {
        let lowers = |field: &Field| self.after.number(*field) < self.before.number(*field);
        let shrinks = match (self.key.kind, self.op) {
            (_, Op::Delete) => return Some(Risk::Deletes),
            (Kind::Schedule, Op::State) if self.changes(Field::Secure) => return Some(Risk::Irreversible),
            (_, Op::Resize) => lowers(&Field::Size),
            (_, Op::Copies) => lowers(&Field::Copies),
            (Kind::Target, Op::Configure) => lowers(&Field::MetadataKeep),
            (Kind::Backup, Op::Configure) => RETENTION.iter().any(lowers),
            (Kind::Schedule, Op::Configure) => {
                let kept = self.after.counts(Field::Keep);
                let mut before = self.before.counts(Field::Keep).iter().enumerate();
                before.any(|(level, count)| kept.get(level).is_none_or(|now| now < count))
            }
            _ => false,
        };
        shrinks.then_some(Risk::Shrinks)
    }

    /// Whether the step takes access from a client.
    pub(super) fn revokes(&self) -> bool {
        let loses_writes = self.after.is_read_only(Field::Access) && self.changes(Field::Access);
        self.key.kind == Kind::Mapping && (self.op == Op::Delete || (self.op == Op::Configure && loses_writes))
    }

    pub(super) fn needs_admin(&self) -> bool {
        match self.key.kind {
            Kind::Setting | Kind::Project | Kind::User | Kind::Target | Kind::Webhook | Kind::Email => true,
            Kind::Backup => self.op != Op::Delete,
            Kind::Pool | Kind::Client | Kind::Schedule | Kind::Volume | Kind::Mapping => self.op == Op::Project,
        }
    }

    /// Returns the secrets and key files that the step sends. All others need not exist on this machine.
    pub(super) fn secrets(&self) -> impl Iterator<Item = Field> {
        // The console sends a stored password only to the server for which it was given.
        let has_new_login = self.key.kind == Kind::Email
            && [Field::Server, Field::Encryption, Field::User].into_iter().any(|field| self.changes(field));
        let is_sent = move |spec: &&Spec| match spec.of {
            Type::Secret => matches!(self.op, Op::Create | Op::Secrets) || has_new_login,
            Type::KeyFile => self.op == Op::Create,
            _ => false,
        };
        let fields = self.key.kind.specs().iter().filter(is_sent).map(|spec| spec.field);
        fields.filter(|field| !self.after.text(*field).is_empty())
    }
}
