//! Converts the names of Kubernetes objects to names that the cluster accepts.

use ring::digest::{SHA256, digest};

/// The longest name of a volume or client.
const MAX_BYTES: usize = 63;
/// Hexadecimal digits of the hash that keeps converted names distinct.
const HASH_DIGITS: usize = 24;

/// Returns `name` if it is valid for a volume or client, and otherwise its valid prefix plus a hash of the name.
pub(crate) fn object_name(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.len() <= MAX_BYTES && name.chars().all(is_allowed) {
        return name.to_owned();
    }
    let hash: String = digest(&SHA256, name.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let start = name.chars().take_while(|c| starts_well && is_allowed(*c)).take(MAX_BYTES - HASH_DIGITS - 1);
    let start: String = start.chain(starts_well.then_some('-')).collect();
    start + &hash[..HASH_DIGITS]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_name_is_kept_and_others_become_valid_and_distinct() {
        assert_eq!(object_name("pvc-1.a_b"), "pvc-1.a_b");
        let names = ["a".repeat(64), "a".repeat(65), "a b".into(), "a/b".into(), "-a".into(), "é".into()];
        let converted: std::collections::BTreeSet<_> = names.iter().map(|name| object_name(name)).collect();
        assert_eq!(converted.len(), names.len());
        for name in converted {
            assert!(!names.contains(&name) && object_name(&name) == name, "{name}");
        }
    }
}
