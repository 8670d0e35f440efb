//! Iteration over a range of a [`CowMap`](super::CowMap).

use std::ops::Range;

use super::node::Node;
use crate::scan_probe;

/// The values of a map, in key order.
pub type Values<'a, K, V> = std::iter::Map<Iter<'a, K, V>, fn((&'a K, &'a V)) -> &'a V>;

/// Rows of a map, in key order. `len` and `nth` do not visit rows.
#[derive(Clone)]
pub struct Iter<'a, K, V> {
    root: Option<&'a Node<K, V>>,
    /// The ranks of the remaining rows.
    ranks: Range<usize>,
    /// The rest of the leaves at the two ends.
    front: &'a [(K, V)],
    back: &'a [(K, V)],
    visited: usize,
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) const fn new(root: Option<&'a Node<K, V>>, ranks: Range<usize>) -> Self {
        Self { root, ranks, front: &[], back: &[], visited: 0 }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let rank = self.ranks.next()?;
        if self.front.is_empty() {
            scan_probe::record(self.visited);
            let (leaf, at) = self.root?.locate(rank);
            self.front = &leaf[at..];
        }
        let ((key, value), rest) = self.front.split_first()?;
        self.front = rest;
        self.visited += 1;
        Some((key, value))
    }

    fn nth(&mut self, skipped: usize) -> Option<Self::Item> {
        self.ranks.start += skipped.min(self.ranks.len());
        self.front = self.front.get(skipped..).unwrap_or_default();
        self.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let rank = self.ranks.next_back()?;
        if self.back.is_empty() {
            scan_probe::record(self.visited);
            let (leaf, at) = self.root?.locate(rank);
            self.back = &leaf[..=at];
        }
        let ((key, value), rest) = self.back.split_last()?;
        self.back = rest;
        self.visited += 1;
        Some((key, value))
    }
}

impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}
