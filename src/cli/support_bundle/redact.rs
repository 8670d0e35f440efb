//! Redacts secrets from the configuration files of a support bundle.
//!
//! pflex's configurations only name the files that hold secrets. Users still paste secrets into comments and unknown
//! keys.

use pflex_support_bundle::REDACTED;
use toml::{Table, Value};

const SECRET_WORDS: [&str; 6] = ["pass", "secret", "token", "key", "credential", "auth"];

/// Returns a configuration file without comments, and redacts the values of keys whose names suggest a secret.
pub(super) fn configuration(mut table: Table) -> String {
    table.iter_mut().for_each(|(key, value)| redact_value(key, value));
    table.to_string()
}

fn redact_value(key: &str, value: &mut Value) {
    let names_a_file = key.ends_with("_file") && value.as_str().is_some_and(|path| path.starts_with(['/', '~']));
    if !names_a_file && SECRET_WORDS.iter().any(|word| key.to_lowercase().contains(word)) {
        *value = REDACTED.into();
    } else if let Value::Table(table) = value {
        table.iter_mut().for_each(|(key, value)| redact_value(key, value));
    } else if let Value::Array(values) = value {
        values.iter_mut().for_each(|value| redact_value(key, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_values_are_redacted_and_paths_are_kept() {
        let written = "# hunter2\nkey_file = '/etc/k'\nvolume_key_file = 'hunter2'\n[[a]]\nPassword = 'hunter2'\nb = 1";
        let clean = configuration(written.parse().unwrap());
        assert!(!clean.contains("hunter2") && clean.contains("/etc/k") && clean.contains("b = 1"), "{clean}");
    }
}
