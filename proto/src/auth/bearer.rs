//! Bearer tokens, which authenticate users and programs: the value after `authorization: Bearer` in a call.
//!
//! A token is `pflex_`, then its id and a secret of 32 random bytes, both in hexadecimal. The cluster stores only a
//! hash of the secret, so its state does not reveal any token.
//!
//! In a token that expires, the last 10 bytes of the secret are a marker and the lifetime ([`with_lifetime`]). The hash
//! covers them, so the holder cannot change them, and the state needs no field for them.

use std::{fmt, str::FromStr};

use ring::digest::{SHA256, digest};

/// The gRPC metadata key that carries the caller's bearer token.
pub const AUTHORIZATION: &str = "authorization";

const SCHEME: &str = "Bearer ";
const PREFIX: &str = "pflex_";
const ID_DIGITS: usize = 16;
const SECRET_BYTES: usize = 32;
/// Marks a bearer token secret that ends in the token's lifetime. The 22 bytes before it stay random.
const LIFETIME_MARKER: &[u8] = b"ttl1";
const MARKER_AT: usize = 22;
const LIFETIME_AT: usize = MARKER_AT + LIFETIME_MARKER.len();
/// The longest bearer token lifetime that fits into six bytes: about 8,900 years.
const MAX_LIFETIME_MS: u64 = (1 << 48) - 1;

/// A bearer token, which authenticates API calls. `Debug` omits the secret, to keep it out of logs (invariant I7).
#[derive(Clone, PartialEq, Eq)]
pub struct Bearer {
    id: u64,
    secret: [u8; SECRET_BYTES],
}

/// The error for text that is not a valid token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a valid pflex token for the management API: expected `{PREFIX}` followed by 80 hexadecimal digits")]
pub struct ParseBearerError;

impl Bearer {
    /// Creates a bearer token from its id and secret.
    pub const fn new(id: u64, secret: [u8; SECRET_BYTES]) -> Self {
        Self { id, secret }
    }

    /// Returns the id under which the cluster stores the bearer token.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the hash of the bearer token's secret, which is all that the cluster stores.
    pub fn hash(&self) -> [u8; 32] {
        hash(&self.secret)
    }

    /// Returns the lifetime that [`with_lifetime`] embedded. Trust it only after the hash has matched.
    pub fn lifetime_ms(&self) -> Option<u64> {
        let bytes = self.secret[MARKER_AT..].strip_prefix(LIFETIME_MARKER)?;
        Some(bytes.iter().fold(0, |ms, byte| (ms << 8) | u64::from(*byte)))
    }

    /// Returns the bearer token as the value of a gRPC call's `authorization` metadata.
    pub fn header(&self) -> String {
        format!("{SCHEME}{self}")
    }

    /// Parses the value of the `authorization` metadata.
    ///
    /// # Errors
    /// If the scheme is not `Bearer`, or the token is malformed.
    pub fn from_header(value: &str) -> Result<Self, ParseBearerError> {
        let (scheme, token) = value.split_at_checked(SCHEME.len()).ok_or(ParseBearerError)?;
        if scheme.eq_ignore_ascii_case(SCHEME) { token.trim().parse() } else { Err(ParseBearerError) }
    }
}

/// Embeds a lifetime in a random secret: the token expires `lifetime_ms` of wall-clock time after its credential was
/// created.
pub fn with_lifetime(mut secret: [u8; SECRET_BYTES], lifetime_ms: u64) -> [u8; SECRET_BYTES] {
    secret[MARKER_AT..LIFETIME_AT].copy_from_slice(LIFETIME_MARKER);
    secret[LIFETIME_AT..].copy_from_slice(&lifetime_ms.min(MAX_LIFETIME_MS).to_be_bytes()[2..]);
    secret
}

/// Returns the SHA-256 of a token's secret.
pub fn hash(secret: &[u8; SECRET_BYTES]) -> [u8; 32] {
    digest(&SHA256, secret).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl Drop for Bearer {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.secret);
    }
}

impl fmt::Debug for Bearer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bearer({}, ..)", self.id)
    }
}

impl fmt::Display for Bearer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:016x}", self.id)?;
        self.secret.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Bearer {
    type Err = ParseBearerError;

    fn from_str(text: &str) -> Result<Self, ParseBearerError> {
        let digits = text.strip_prefix(PREFIX).ok_or(ParseBearerError)?;
        let all_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        if !all_hex || digits.len() != ID_DIGITS + 2 * SECRET_BYTES {
            return Err(ParseBearerError);
        }
        let (id, random) = digits.split_at(ID_DIGITS);
        let mut secret = [0; SECRET_BYTES];
        for (byte, at) in secret.iter_mut().zip((0..).step_by(2)) {
            *byte = u8::from_str_radix(&random[at..at + 2], 16).map_err(|_| ParseBearerError)?;
        }
        Ok(Self { id: u64::from_str_radix(id, 16).map_err(|_| ParseBearerError)?, secret })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::test_seed::proptest_config())]

        #[test]
        fn a_token_is_read_as_it_was_written(id: u64, secret: [u8; 32]) {
            let token = Bearer::new(id, secret);
            prop_assert_eq!(Bearer::from_header(&token.header()), Ok(token.clone()));
            prop_assert_eq!(format!("{token:?}"), format!("Bearer({id}, ..)"));
        }

        #[test]
        fn any_other_text_is_refused(text: String) {
            prop_assert_eq!(text.parse::<Bearer>(), Err(ParseBearerError));
            prop_assert!(Bearer::from_header(&text).is_err());
        }
    }

    #[test]
    fn the_lifetime_of_a_token_is_covered_by_its_hash() {
        let token = |ms| Bearer::new(7, with_lifetime([9; 32], ms));
        assert_eq!(token(3_600_000).lifetime_ms(), Some(3_600_000));
        assert_eq!(token(u64::MAX).lifetime_ms(), Some(MAX_LIFETIME_MS));
        assert_ne!(token(1).hash(), token(2).hash());
        assert_eq!(Bearer::new(7, [9; 32]).lifetime_ms(), None);
    }

    #[test]
    fn a_truncated_or_extended_token_is_rejected() {
        let whole = Bearer::new(7, [9; 32]).to_string();
        for bad in [&whole[..whole.len() - 1], &format!("{whole}0"), &whole.replace("09", "0é"), &whole.to_uppercase()]
        {
            assert!(bad.parse::<Bearer>().is_err(), "{bad}");
        }
    }
}
