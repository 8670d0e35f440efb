//! The tokens by which people and programs are known: what stands after `authorization: Bearer` in a call.
//!
//! `pflex_`, the number under which the cluster knows the token, and 32 random bytes, both in hexadecimal. The cluster keeps
//! only a hash of the random part, so that nobody who reads its state can say the token.

use std::{fmt, str::FromStr};

use ring::digest::{SHA256, digest};

/// The metadata key.
pub const AUTHORIZATION: &str = "authorization";

const SCHEME: &str = "Bearer ";
const PREFIX: &str = "pflex_";
const ID_DIGITS: usize = 16;
const SECRET_BYTES: usize = 32;

/// A token; never printed by `{:?}` (I7).
#[derive(Clone, PartialEq, Eq)]
pub struct Bearer {
    id: u64,
    secret: [u8; SECRET_BYTES],
}

/// Text that is no token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this is no token of pflex: one begins with `{PREFIX}` and has 80 hexadecimal digits after it")]
pub struct ParseBearerError;

impl Bearer {
    /// The token of this number with this random part.
    pub const fn new(id: u64, secret: [u8; SECRET_BYTES]) -> Self {
        Self { id, secret }
    }

    /// The number under which the cluster knows it.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// What the cluster keeps of it.
    pub fn hash(&self) -> [u8; 32] {
        hash(&self.secret)
    }

    /// The value of the metadata.
    pub fn header(&self) -> String {
        format!("{SCHEME}{self}")
    }

    /// From the value of the metadata.
    ///
    /// # Errors
    /// When it is another scheme, or no token of ours.
    pub fn from_header(value: &str) -> Result<Self, ParseBearerError> {
        let (scheme, token) = value.split_at_checked(SCHEME.len()).ok_or(ParseBearerError)?;
        if scheme.eq_ignore_ascii_case(SCHEME) { token.trim().parse() } else { Err(ParseBearerError) }
    }
}

/// What is kept of the random part of a token.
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
    fn a_token_that_was_cut_or_grew_is_none() {
        let whole = Bearer::new(7, [9; 32]).to_string();
        for bad in [&whole[..whole.len() - 1], &format!("{whole}0"), &whole.replace("09", "0é"), &whole.to_uppercase()]
        {
            assert!(bad.parse::<Bearer>().is_err(), "{bad}");
        }
    }
}
