//! An ordered copy-on-write set.

use std::ops::RangeBounds;

use super::CowMap;

/// A [`CowMap`] without values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CowSet<T>(CowMap<T, ()>);

impl<T: Ord + Clone> CowSet<T> {
    /// Returns the number of members.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no members.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a member.
    pub fn insert(&mut self, member: T) {
        self.0.insert(member, ());
    }

    /// Removes a member, if it is one.
    pub fn remove(&mut self, member: &T) {
        self.0.remove(member);
    }

    /// Adds or removes a member.
    pub fn set(&mut self, member: T, is_member: bool) {
        if is_member { self.insert(member) } else { self.remove(&member) }
    }

    /// Replaces the members `before` by `now`.
    pub fn replace(&mut self, before: &[T], now: &[T]) {
        if before != now {
            before.iter().for_each(|member| self.remove(member));
            self.extend(now.iter().cloned());
        }
    }

    /// Returns all members in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.0.iter().map(|(member, ())| member)
    }

    /// Returns the members in a range.
    pub fn range<R: RangeBounds<T>>(&self, range: R) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.0.range(range).map(|(member, ())| member)
    }

    /// Returns the members between two points, as [`CowMap::between`] does.
    pub fn between(
        &self,
        start: impl Fn(&T) -> bool,
        end: impl Fn(&T) -> bool,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        self.0.between(start, end).map(|(member, ())| member)
    }
}

impl<T> Default for CowSet<T> {
    fn default() -> Self {
        Self(CowMap::default())
    }
}

impl<T: Ord + Clone> Extend<T> for CowSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, members: I) {
        members.into_iter().for_each(|member| self.insert(member));
    }
}

impl<T: Ord + Clone> FromIterator<T> for CowSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(members: I) -> Self {
        Self(members.into_iter().map(|member| (member, ())).collect())
    }
}
