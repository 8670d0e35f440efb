//! An ordered map whose copies share their memory: a copy takes constant time, and a change of either copy duplicates
//! only the nodes on one path. A reader can therefore keep a version for as long as it likes, without a lock.
//!
//! It is a B+ tree that knows the number of rows under each node, so the length of a range needs no scan. Nodes are
//! removed when they are empty, and never merged.

mod iter;
mod node;
mod set;
#[cfg(test)]
mod tests;

use std::{
    borrow::Borrow,
    fmt,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use self::node::Node;
pub use self::{
    iter::{Iter, Values},
    set::CowSet,
};

/// An ordered copy-on-write map.
#[derive(Clone)]
pub struct CowMap<K, V> {
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

impl<K, V> CowMap<K, V> {
    /// Returns the number of rows.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no rows.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns all rows in key order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter::new(self.root.as_deref(), 0..self.len)
    }

    /// Returns all values in key order.
    pub fn values(&self) -> Values<'_, K, V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the rows that lie between two points. Each predicate holds for the keys before its point, and no others.
    pub fn between(&self, start: impl Fn(&K) -> bool, end: impl Fn(&K) -> bool) -> Iter<'_, K, V> {
        let root = self.root.as_deref();
        let (start, end) = root.map_or((0, 0), |root| (root.rank(&start), root.rank(&end)));
        Iter::new(root, start..end.max(start))
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.root.as_ref()?.get(key)
    }

    /// Returns whether a key has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the value of a key for changing it, which other copies do not see.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Arc::make_mut(self.root.as_mut()?).get_mut(key)
    }

    /// Returns the rows whose keys are in a range.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Iter<'_, K, V> {
        self.between(
            |key| match keys.start_bound() {
                Bound::Included(start) => key < start,
                Bound::Excluded(start) => key <= start,
                Bound::Unbounded => false,
            },
            |key| match keys.end_bound() {
                Bound::Included(end) => key <= end,
                Bound::Excluded(end) => key < end,
                Bound::Unbounded => true,
            },
        )
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = Arc::make_mut(self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new()))));
        let previous = root.insert(key, value);
        self.len += usize::from(previous.is_none());
        root.deepen_if_full();
        previous
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let root = Arc::make_mut(self.root.as_mut()?);
        let value = root.remove(key)?;
        self.len -= 1;
        if self.len == 0 {
            self.root = None;
        } else if let Some(child) = root.only_child() {
            self.root = Some(child);
        }
        Some(value)
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Eq, V: Eq> Eq for CowMap<K, V> {}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        let mut map = Self::default();
        for (key, value) in rows {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Clone, V: Clone, const N: usize> From<[(K, V); N]> for CowMap<K, V> {
    fn from(rows: [(K, V); N]) -> Self {
        rows.into_iter().collect()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}
