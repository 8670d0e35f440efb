//! The secret that tells the journal's own group headers from volume data that looks like one.
//!
//! A release that does not know the key drops it when it opens the device, and so before it writes a group. The next
//! key then starts after that release's groups.

use std::fmt;

use pflex_proto::wire_fields;
use ring::hmac;

pub(super) const TAG_BYTES: usize = 16;

/// A journal's secret, and what is known of the groups that were written before it. All zeros if there is none.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct JournalKey {
    seed: u64,
    secret: u64,
    /// This group and all later ones have a tag.
    pub(super) first_group: u64,
    /// The durable metadata batches before that group.
    pub(super) batches: u64,
}
wire_fields!(JournalKey { seed, secret, first_group, batches });

/// A [`JournalKey`] that is ready for use.
pub(crate) struct Signer {
    key: hmac::Key,
    seed: u64,
}

impl JournalKey {
    pub(crate) fn generate(first_group: u64, batches: u64) -> Self {
        Self { seed: rand::random(), secret: rand::random(), first_group, batches }
    }

    pub(crate) const fn is_set(&self) -> bool {
        self.first_group > 0
    }

    pub(crate) fn signer(&self) -> Signer {
        let key = [self.seed.to_le_bytes(), self.secret.to_le_bytes()];
        Signer { key: hmac::Key::new(hmac::HMAC_SHA256, key.as_flattened()), seed: self.seed }
    }
}

impl fmt::Debug for JournalKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("JournalKey").field("first_group", &self.first_group).finish_non_exhaustive()
    }
}

impl Signer {
    pub(super) fn tag(&self, fields: &[u8]) -> [u8; TAG_BYTES] {
        *hmac::sign(&self.key, fields).as_ref().first_chunk().expect("SHA-256 is longer than a tag")
    }

    /// A CRC would miss a stale sector that differs only in pieces that end in their own CRC.
    pub(super) fn hash(&self, payload: &[u8]) -> u64 {
        pflex_checksum::xxh3(self.seed, payload)
    }
}
