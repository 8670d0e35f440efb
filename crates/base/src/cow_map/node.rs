//! The nodes of a [`CowMap`](super::CowMap).
//!
//! **Invariant:** no node is empty, and the keys under a child are below the `bound` of the next child.

use std::{borrow::Borrow, sync::Arc};

/// The most rows or children of a node. The first change after a copy of the map duplicates that many rows.
const FANOUT: usize = 32;

#[derive(Clone)]
pub(super) enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

#[derive(Clone)]
pub(super) struct Child<K, V> {
    /// No key under this child is lower. It has no meaning in the first child of a branch.
    bound: K,
    rows: usize,
    node: Arc<Node<K, V>>,
}

impl<K, V> Node<K, V> {
    /// Counts the keys for which `is_before` holds; they must be the lowest ones.
    pub(super) fn rank(&self, is_before: &impl Fn(&K) -> bool) -> usize {
        match self {
            Self::Leaf(rows) => rows.partition_point(|row| is_before(&row.0)),
            Self::Branch(children) => {
                let at = children[1..].partition_point(|child| is_before(&child.bound));
                total_rows(&children[..at]) + children[at].node.rank(is_before)
            }
        }
    }

    /// Returns the leaf that has the row with this rank, and the row's position in it.
    pub(super) fn locate(&self, mut rank: usize) -> (&[(K, V)], usize) {
        match self {
            Self::Leaf(rows) => (rows, rank),
            Self::Branch(children) => {
                let mut at = 0;
                while rank >= children[at].rows {
                    rank -= children[at].rows;
                    at += 1;
                }
                children[at].node.locate(rank)
            }
        }
    }

    pub(super) fn only_child(&self) -> Option<Arc<Self>> {
        match self {
            Self::Leaf(_) => None,
            Self::Branch(children) => (children.len() == 1).then(|| Arc::clone(&children[0].node)),
        }
    }
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Leaf(rows) => Some(&rows[position(rows, key).ok()?].1),
            Self::Branch(children) => children[child_with(children, key)].node.get(key),
        }
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match self {
            Self::Leaf(rows) => position(rows, key).ok().map(|at| &mut rows[at].1),
            Self::Branch(children) => {
                let at = child_with(children, key);
                Arc::make_mut(&mut children[at].node).get_mut(key)
            }
        }
    }

    /// May leave this node too full; its parent splits it.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Leaf(rows) => match position(rows, &key) {
                Ok(at) => Some(std::mem::replace(&mut rows[at].1, value)),
                Err(at) => {
                    rows.insert(at, (key, value));
                    None
                }
            },
            Self::Branch(children) => {
                let at = child_with(children, &key);
                let node = Arc::make_mut(&mut children[at].node);
                let previous = node.insert(key, value);
                let upper = node.split_if_full();
                children[at].rows += usize::from(previous.is_none());
                if let Some(upper) = upper {
                    children[at].rows -= upper.rows;
                    children.insert(at + 1, upper);
                }
                previous
            }
        }
    }

    /// May leave this node empty; its parent removes it.
    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::Leaf(rows) => {
                let (_, value) = rows.remove(position(rows, key).ok()?);
                if rows.len() * 4 <= rows.capacity() {
                    rows.shrink_to_fit();
                }
                Some(value)
            }
            Self::Branch(children) => {
                let at = child_with(children, key);
                let value = Arc::make_mut(&mut children[at].node).remove(key)?;
                children[at].rows -= 1;
                if children[at].rows == 0 {
                    children.remove(at);
                }
                Some(value)
            }
        }
    }

    /// Splits the root.
    pub(super) fn deepen_if_full(&mut self) {
        if let Some(upper) = self.split_if_full() {
            let lower = std::mem::replace(self, Self::Leaf(Vec::new())).into_child();
            *self = Self::Branch(vec![lower, upper]);
        }
    }

    fn split_if_full(&mut self) -> Option<Child<K, V>> {
        let upper = match self {
            Self::Leaf(rows) => Self::Leaf(upper_half(rows)?),
            Self::Branch(children) => Self::Branch(upper_half(children)?),
        };
        Some(upper.into_child())
    }

    fn into_child(self) -> Child<K, V> {
        let (bound, rows) = match &self {
            Self::Leaf(rows) => (rows[0].0.clone(), rows.len()),
            Self::Branch(children) => (children[0].bound.clone(), total_rows(children)),
        };
        Child { bound, rows, node: Arc::new(self) }
    }
}

fn position<K: Borrow<Q>, V, Q: Ord + ?Sized>(rows: &[(K, V)], key: &Q) -> Result<usize, usize> {
    rows.binary_search_by(|row| row.0.borrow().cmp(key))
}

fn child_with<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    children[1..].partition_point(|child| child.bound.borrow() <= key)
}

fn total_rows<K, V>(children: &[Child<K, V>]) -> usize {
    children.iter().map(|child| child.rows).sum()
}

/// Most keys are ids that only grow, so the lower half rarely needs its spare capacity again.
fn upper_half<T>(items: &mut Vec<T>) -> Option<Vec<T>> {
    let upper = (items.len() > FANOUT).then(|| items.split_off(FANOUT / 2))?;
    items.shrink_to_fit();
    Some(upper)
}
