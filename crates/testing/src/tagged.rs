//! [`blocks`] for the simulations whose model of a block is one number, its *tag*. Tag 0 is zeros.

use std::{cell::RefCell, collections::BTreeMap};

use crate::blocks::{self, BLOCK};

/// Bounds the cache at 16 MiB.
const MAX_CACHED: usize = 4096;

thread_local! {
    /// A simulation reads each block many times, and making one is slow in a debug build.
    static CACHE: RefCell<BTreeMap<u32, Box<[u8; BLOCK]>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns `count` equal blocks.
pub fn data(tag: u32, count: usize) -> Vec<u8> {
    with_block(tag, |block| block.repeat(count))
}

/// Returns the tag of each block.
///
/// # Panics
/// If [`data`] does not make one of the blocks.
pub fn tags(data: &[u8]) -> Vec<u32> {
    let mut previous = &[0; BLOCK];
    let mut tag = 0;
    let mut tags = Vec::with_capacity(data.len() / BLOCK);
    for block in data.as_chunks().0 {
        if block != previous {
            tag = u32::try_from(blocks::label_of(block)[0]).expect("a torn block");
            assert!(with_block(tag, |expected| block == expected), "a torn block");
            previous = block;
        }
        tags.push(tag);
    }
    tags
}

fn with_block<T>(tag: u32, apply: impl FnOnce(&[u8; BLOCK]) -> T) -> T {
    if tag == 0 {
        return apply(&[0; BLOCK]);
    }
    CACHE.with_borrow_mut(|cache| {
        if cache.len() > MAX_CACHED {
            cache.clear();
        }
        apply(cache.entry(tag).or_insert_with(|| Box::new(blocks::labelled([tag.into(), 0, 0, 0]))))
    })
}
