//! Redacts secrets from the text of a support bundle.
//!
//! pflex logs no secrets, but users paste them into URLs, labels, and command lines that the journal records.

/// What stands in the place of a secret.
pub const REDACTED: &str = "REDACTED";
/// Login tokens, API keys and login codes are `pflex_` plus 80 hex digits. Module and metric names share the prefix and
/// must not be redacted.
const TOKEN_PREFIX: &str = "pflex_";
const MIN_TOKEN_DIGITS: usize = 17;

/// Redacts pflex tokens and the credentials in URLs from text that goes into a support bundle.
pub(crate) fn text(text: &str) -> String {
    let text = redact_after(text, TOKEN_PREFIX, |rest| {
        Some(rest.bytes().take_while(u8::is_ascii_hexdigit).count()).filter(|digits| *digits >= MIN_TOKEN_DIGITS)
    });
    redact_after(&text, "://", |rest| rest.split(['/', '"', ' ', '\n']).next()?.rfind('@'))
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

#[cfg(test)]
mod tests {
    use pflex_proto::auth::bearer::Bearer;

    use super::*;

    #[test]
    fn secrets_are_redacted_and_lookalikes_are_kept() {
        let line = format!("pflex_sds: --join {}@a:1 https://me:p@ss@host/x nbd://h/db@noon", Bearer::new(7, [9; 32]));
        assert_eq!(text(&line), "pflex_sds: --join pflex_REDACTED@a:1 https://REDACTED@host/x nbd://h/db@noon");
    }
}
