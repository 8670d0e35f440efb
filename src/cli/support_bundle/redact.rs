//! Redacts secrets from the contents of a support bundle.
//!
//! pflex logs no secrets, and its configurations only name the files that hold them. Users still paste secrets into
//! comments, unknown keys, URLs, and command lines that the journal records.

use toml::{Table, Value};

const REDACTED: &str = "REDACTED";
/// Login tokens, API keys and login codes are `pflex_` plus 80 hex digits. Module and metric names share the prefix and
/// must not be redacted.
const TOKEN_PREFIX: &str = "pflex_";
const MIN_TOKEN_DIGITS: usize = 17;
const SECRET_WORDS: [&str; 6] = ["pass", "secret", "token", "key", "credential", "auth"];

/// Redacts pflex tokens and the credentials in URLs from text that goes into a support bundle.
pub(super) fn text(text: &str) -> String {
    let text = redact_after(text, TOKEN_PREFIX, |rest| {
        Some(rest.bytes().take_while(u8::is_ascii_hexdigit).count()).filter(|digits| *digits >= MIN_TOKEN_DIGITS)
    });
    redact_after(&text, "://", |rest| rest.split(['/', '"', ' ', '\n']).next()?.rfind('@'))
}

/// Returns a configuration file without comments, and redacts the values of keys whose names suggest a secret.
pub(super) fn configuration(mut table: Table) -> String {
    table.iter_mut().for_each(|(key, value)| redact_value(key, value));
    table.to_string()
}

/// Redacts text after each `marker`; `secret_bytes` returns how many bytes, if any.
fn redact_after(text: &str, marker: &str, secret_bytes: impl Fn(&str) -> Option<usize>) -> String {
    let mut pieces = text.split(marker);
    let mut clean = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match secret_bytes(piece) {
            Some(length) => clean.extend([marker, REDACTED, &piece[length..]]),
            None => clean.extend([marker, piece]),
        }
    }
    clean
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
    use pflex_proto::auth::bearer::Bearer;

    use super::*;

    #[test]
    fn secrets_are_redacted_and_lookalikes_are_kept() {
        let line = format!("pflex_sds: --join {}@a:1 https://me:p@ss@host/x nbd://h/db@noon", Bearer::new(7, [9; 32]));
        assert_eq!(text(&line), "pflex_sds: --join pflex_REDACTED@a:1 https://REDACTED@host/x nbd://h/db@noon");

        let written = "# hunter2\nkey_file = '/etc/k'\nvolume_key_file = 'hunter2'\n[[a]]\nPassword = 'hunter2'\nb = 1";
        let clean = configuration(written.parse().unwrap());
        assert!(!clean.contains("hunter2") && clean.contains("/etc/k") && clean.contains("b = 1"), "{clean}");
    }
}
