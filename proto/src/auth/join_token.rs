//! Join tokens: a secret that admits one process to a cluster, and a fingerprint with which that process verifies the
//! cluster.
//!
//! A token is a [`Bearer`], a dot, and a prefix of the SHA-256 of the CA certificate. The fingerprint keeps the process
//! from sending the secret to an impostor at the MDM's address.

use std::{fmt, str::FromStr};

use ring::digest::{SHA256, digest};

use crate::auth::bearer::Bearer;

/// Length of a CA certificate's fingerprint, a hash prefix: 128 bits resist a second-preimage attack.
const FINGERPRINT_BYTES: usize = 16;

/// The fingerprint of a CA certificate.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Fingerprint([u8; FINGERPRINT_BYTES]);

impl Fingerprint {
    /// Computes the fingerprint of a DER-encoded certificate.
    pub fn of(certificate: &[u8]) -> Self {
        let hash = digest(&SHA256, certificate);
        Self(hash.as_ref()[..FINGERPRINT_BYTES].try_into().expect("SHA-256 is longer"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = ParseJoinTokenError;

    fn from_str(text: &str) -> Result<Self, ParseJoinTokenError> {
        if text.len() != 2 * FINGERPRINT_BYTES || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(ParseJoinTokenError);
        }
        u128::from_str_radix(text, 16).map(|number| Self(number.to_be_bytes())).map_err(|_| ParseJoinTokenError)
    }
}

/// A token that lets one process join the cluster. `Debug` omits the secret (invariant I7).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// The credential that the joining process presents.
    pub secret: Bearer,
    /// The fingerprint of the CA that signed the MDMs' certificates.
    pub ca_fingerprint: Fingerprint,
}

/// The error for text that is not a valid join token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a valid join token; create one with `pflex cluster join-token create`")]
pub struct ParseJoinTokenError;

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.secret, self.ca_fingerprint)
    }
}

impl FromStr for JoinToken {
    type Err = ParseJoinTokenError;

    fn from_str(text: &str) -> Result<Self, ParseJoinTokenError> {
        let (secret, fingerprint) = text.split_once('.').ok_or(ParseJoinTokenError)?;
        Ok(Self { secret: secret.parse().map_err(|_| ParseJoinTokenError)?, ca_fingerprint: fingerprint.parse()? })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::test_seed::proptest_config())]

        #[test]
        fn a_token_is_read_as_it_was_written(id: u64, secret: [u8; 32], certificate: Vec<u8>) {
            let token = JoinToken { secret: Bearer::new(id, secret), ca_fingerprint: Fingerprint::of(&certificate) };
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }

        #[test]
        fn any_other_text_is_refused(text: String) {
            prop_assert_eq!(text.parse::<JoinToken>(), Err(ParseJoinTokenError));
        }
    }

    #[test]
    fn a_token_without_a_ca_fingerprint_is_rejected() {
        let token = JoinToken { secret: Bearer::new(7, [9; 32]), ca_fingerprint: Fingerprint::of(b"x") };
        let whole = token.to_string();
        for bad in
            [&whole[..whole.len() - 1], &token.secret.to_string(), &format!("{whole}0"), &whole.replace('.', ".+")]
        {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
    }
}
