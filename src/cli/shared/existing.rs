//! The warning of `--if-not-exists` about an existing object that is not as requested.

use std::fmt::Display;

use pflex_proto::id_in_place_of_name::by_id;

use super::lookup::Names;
use crate::connection::session::{Freshness, Session};

/// The differences between an existing object and the request that would have created it.
#[derive(Default, Debug)]
pub(crate) struct Differences(Vec<String>);

impl Differences {
    /// Begins with the object's protection domain. The command has succeeded, so a failed lookup only omits that.
    pub(crate) async fn of_domain(session: &Session, id: u32, requested: Option<&str>) -> Self {
        if requested.is_some()
            && let Ok(domains) = Names::domains(session, Freshness::Linearizable).await
        {
            return Self::default().of_object("domain", id, &domains, requested);
        }
        Self::default()
    }

    /// Compares a reference to another object, which may be requested as `id:N`. The id 0 means none.
    #[must_use]
    pub(crate) fn of_object(self, property: &str, id: u32, names: &Names, requested: Option<&str>) -> Self {
        let has = if id == 0 { String::new() } else { names.name_of(id) };
        self.of(property, has.as_str(), requested.filter(|name| *name != by_id(id)))
    }

    /// Compares one property. One that was not requested is no difference.
    #[must_use]
    pub(crate) fn of<T: PartialEq + Display>(self, property: &str, has: T, requested: Option<T>) -> Self {
        self.shown_as(property, has, requested, |value| value.to_string())
    }

    /// Like [`Self::of`], for a value that has a unit.
    #[must_use]
    pub(crate) fn shown_as<T: PartialEq>(
        mut self,
        property: &str,
        has: T,
        requested: Option<T>,
        show: impl Fn(T) -> String,
    ) -> Self {
        if let Some(requested) = requested.filter(|requested| *requested != has) {
            let show = |value| Some(show(value)).filter(|text| !text.is_empty()).unwrap_or_else(|| "none".to_owned());
            self.0.push(format!("{property} {}, not {}", show(has), show(requested)));
        }
        self
    }

    /// Compares a list of names whose order does not matter.
    #[must_use]
    pub(crate) fn of_set(self, property: &str, has: &[String], requested: Option<&[String]>) -> Self {
        let text = |names: &[String]| {
            let mut names = names.to_vec();
            names.sort();
            names.dedup();
            names.join(",")
        };
        self.of(property, text(has), requested.map(text))
    }

    /// `object` is like "user alice".
    pub(crate) fn warn(&self, object: &str) {
        if let Some(warning) = self.warning(object) {
            eprintln!("warning: {warning}");
        }
    }

    fn warning(&self, object: &str) -> Option<String> {
        (!self.0.is_empty()).then(|| format!("{object} exists with {}; it was not changed", self.0.join("; with ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_requested_property_can_differ() {
        let pools = ["b".to_owned(), "a".to_owned()];
        let same = Differences::default().of("copies", 2, None).of("pgs", 64, Some(64));
        let same = same.of_set("pools", &pools, Some(&["a".to_owned(), "b".to_owned()]));
        assert_eq!(same.warning("pool p"), None);
        let other = same.of("role", "operator", Some("monitor")).of("project", "", Some("shop"));
        assert_eq!(
            other.warning("user u").unwrap(),
            "user u exists with role operator, not monitor; with project none, not shop; it was not changed"
        );
    }
}
