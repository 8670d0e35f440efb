//! A hash map for the IO path, where the default hash function takes longer than the lookup.

/// A map with a fast, seeded hash function. It resists chosen collisions less well than the default, so a map whose
/// keys a remote process chooses must have a bounded size.
pub type FastMap<K, V> = std::collections::HashMap<K, V, FastHasher>;

/// The hash function of a [`FastMap`], for other kinds of map.
pub type FastHasher = foldhash::fast::RandomState;
