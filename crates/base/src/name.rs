//! The names of objects.

/// Ends the path of a disk that is gone, if another disk of its server has taken that path.
pub const ABSENT_SUFFIX: &str = ".absent";

/// Maximum length of a server's or client's name, the same as the MDM's limit.
const MAX_NAME_BYTES: usize = 63;

/// Returns whether the MDM accepts this name: 1 to 63 letters, digits, `-`, `_` or `.`, starting with a letter or
/// digit.
pub fn is_legal_name(name: &str) -> bool {
    let legal = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    name.len() <= MAX_NAME_BYTES && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(legal)
}

/// Quotes a name for a message, without control characters and truncated to the maximum name length.
pub fn quoted(name: &str) -> String {
    let shown: String = name.chars().filter(|c| !c.is_control()).take(MAX_NAME_BYTES).collect();
    format!("\"{shown}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_plain() {
        for legal in ["sds1", "a", "rack-1.sds_2", &"x".repeat(63)] {
            assert!(is_legal_name(legal), "{legal:?}");
        }
        for illegal in ["", "a b", "ü", "a/b", "-a", &"x".repeat(64)] {
            assert!(!is_legal_name(illegal), "{illegal:?}");
        }
    }
}
