//! Records of issued IO tokens. The token that clients receive is signed from its record, outside the state machine.

use pflex_proto::{
    auth::io_token::Plan,
    ids::{ByteCount, ByteOffset, KeyId, LogTime, ProcessId, SdcId, TokenId, VolumeEpoch, VolumeId},
};
use ring::digest;

use crate::state::model::{Access, TokenMode};

/// One link of the hash chain over IO token records: a SHA-256 hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Link(pub [u8; 32]);

/// The two ends of the hash chain that makes changes to IO token records detectable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TokenChain {
    /// The link before the oldest IO token record, which is that of the last record dropped.
    pub anchor: Link,
    /// The link of the newest IO token record.
    pub head: Link,
}

impl TokenChain {
    /// Verifies that the IO token `records`, oldest first, form this chain.
    ///
    /// # Errors
    /// The id of the first record with a wrong link, or the id after the last record if the chain ends elsewhere.
    pub fn verify<'a>(&self, records: impl IntoIterator<Item = &'a IoToken>) -> Result<(), TokenId> {
        let mut link = self.anchor;
        let mut last = TokenId::default();
        for token in records {
            last = token.id;
            if token.link != token.link_after(link) {
                return Err(last);
            }
            link = token.link;
        }
        if link == self.head { Ok(()) } else { Err(last.next()) }
    }
}

/// The usage of an IO token, as reported by SDSs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TokenUse {
    /// Number of reads that servers served with the IO token.
    pub reads: u64,
    /// Number of writes that servers served with the IO token.
    pub writes: u64,
    /// Bytes read with the IO token.
    pub read_bytes: ByteCount,
    /// Bytes written with the IO token.
    pub written_bytes: ByteCount,
}

/// The record of an issued IO token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IoToken {
    /// The IO token's id. Ids increase over time.
    pub id: TokenId,
    /// The generation of the cluster secret that signs the IO token.
    pub key: KeyId,
    /// The client that the IO token was issued to.
    pub sdc: SdcId,
    /// The client process that the IO token was issued to (safety rule S9).
    pub process: ProcessId,
    /// The volume that the IO token grants access to.
    pub volume: VolumeId,
    /// Whether the IO token allows only reads, or writes too.
    pub access: Access,
    /// Start of the byte range that the IO token covers.
    pub from: ByteOffset,
    /// End of the byte range that the IO token covers, exclusive.
    pub to: ByteOffset,
    /// The volume's epoch at issue. The IO token is revoked once the volume's epoch is higher.
    pub volume_epoch: VolumeEpoch,
    /// When the IO token was issued.
    pub issued: LogTime,
    /// When the IO token expires.
    pub expires: LogTime,
    /// Whether the IO token is valid for any number of requests or for a single one.
    pub mode: TokenMode,
    /// For a per-io token: the operation and device that it is bound to (safety rule S21).
    pub plan: Option<Plan>,
    /// The IO token's usage counters. They are not part of the records' hash chain, because they change.
    pub used: TokenUse,
    /// The hash that chains this IO token record to the previous one.
    pub link: Link,
}

impl IoToken {
    /// Computes this IO token record's link in the hash chain: SHA-256 over the previous link and all immutable fields.
    pub fn link_after(&self, before: Link) -> Link {
        let mut context = digest::Context::new(&digest::SHA256);
        context.update(&before.0);
        context.update(self.process.as_bytes());
        for fact in [
            self.id.get(),
            u64::from(self.key.get()),
            u64::from(self.sdc.get()),
            self.volume.get(),
            u64::from(self.access == Access::ReadWrite),
            self.to.0,
            self.volume_epoch.get(),
            self.issued.get(),
            self.expires.get(),
            u64::from(self.mode == TokenMode::PerIo),
        ] {
            context.update(&fact.to_le_bytes());
        }
        if let Some(plan) = &self.plan {
            let plan = [plan.device.get().into(), plan.incarnation.get(), plan.operation.get()];
            plan.into_iter().for_each(|fact| context.update(&fact.to_le_bytes()));
        }
        // Hash the start of the byte range only when it matters, so that hash chains from before IO tokens had ranges
        // still verify.
        if self.plan.is_some() || self.from != ByteOffset(0) {
            context.update(&self.from.0.to_le_bytes());
        }
        let mut link = Link::default();
        link.0.copy_from_slice(context.finish().as_ref());
        link
    }
}
