//! Login tokens of the PowerFlex gateway. Clients create one per call and rarely log out, so tokens are signed rather
//! than stored.
//!
//! A token is base64 of: a version byte, the hash of a console session (32 bytes), the expiry in milliseconds since
//! 1970 and a nonce (8 bytes each), and an HMAC of these keyed by a session secret. It never outlives its session.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::hmac;

pub(super) const LIFETIME_MS: u64 = 3_600_000;
const VERSION: u8 = 1;
/// Maximum logged-out login tokens remembered: one token lifetime (an hour) at 290 logouts per second, in about 30 MiB.
const MAX_LOGGED_OUT: usize = 1 << 20;

/// Uniquely identifies a login token of the PowerFlex-compatible REST API. Ordered by expiry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct Serial {
    pub(super) expires_ms: u64,
    pub(super) nonce: u64,
}

/// The signed content of a login token for the PowerFlex-compatible REST API.
pub(super) struct Token {
    pub(super) session: [u8; 32],
    pub(super) serial: Serial,
}

impl Token {
    pub(super) fn sign(&self, secret: &str) -> String {
        let Serial { expires_ms, nonce } = self.serial;
        let mut bytes = [&[VERSION][..], &self.session, &expires_ms.to_be_bytes(), &nonce.to_be_bytes()].concat();
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), &bytes);
        bytes.extend(signature.as_ref());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses a gateway login token without verifying it. It is genuine only if signing the parsed content reproduces
    /// `text`.
    pub(super) fn parse_unverified(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (session, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (expires_ms, rest) = rest.split_first_chunk()?;
        let expires_ms = u64::from_be_bytes(*expires_ms);
        let nonce = u64::from_be_bytes(*rest.first_chunk()?);
        Some(Self { session: *session, serial: Serial { expires_ms, nonce } })
    }
}

/// PowerFlex API login tokens that were revoked by a logout and have not expired yet.
#[derive(Default)]
pub(super) struct LoggedOut<const MAX: usize = MAX_LOGGED_OUT> {
    serials: BTreeSet<Serial>,
    /// Every login token up to this serial counts as revoked. It rises when the set of logged-out tokens overflows, so
    /// that old tokens expire early rather than evicted ones becoming valid again.
    floor: Serial,
}

impl<const MAX: usize> LoggedOut<MAX> {
    pub(super) fn add(&mut self, serial: Serial, now_ms: u64) {
        self.serials.insert(serial);
        while self.serials.first().is_some_and(|oldest| oldest.expires_ms <= now_ms) {
            self.serials.pop_first();
        }
        if self.serials.len() > MAX {
            self.floor = self.floor.max(self.serials.pop_first().unwrap_or_default());
        }
    }

    pub(super) fn is_expired_or_revoked(&self, serial: Serial, now_ms: u64) -> bool {
        serial.expires_ms <= now_ms || serial <= self.floor || self.serials.contains(&serial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_ends_by_time_or_logout_and_never_returns() {
        let serial = |expires_ms| Serial { expires_ms, nonce: 7 };
        let mut out = LoggedOut::<2>::default();
        assert!(!out.is_expired_or_revoked(serial(100), 99) && out.is_expired_or_revoked(serial(100), 100));
        [100, 200, 300].into_iter().for_each(|ms| out.add(serial(ms), 0));
        assert_eq!([100, 150, 200, 300].map(|ms| out.is_expired_or_revoked(serial(ms), 0)), [true, false, true, true]);
        assert_eq!(out.serials.len(), 2);
    }
}
