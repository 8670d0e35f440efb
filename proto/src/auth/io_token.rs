//! IO tokens: their fields, their signature, and the keys derived from them (S20, S21).
//!
//! ```text
//! token      = canonical fields, then HMAC-SHA256(secret[key id], "pflex token v1" || fields)
//! token key  = HMAC-SHA256(secret[key id], "pflex token key v1" || fields)     known to MDM, SDS and the token's SDC
//! session key= HMAC-SHA256(token key, "pflex session v1" || nonce || generation || device)
//! request MAC= first 16 bytes of HMAC-SHA256(session key, header bytes 0..24 || body without the MAC)
//! ```
//!
//! An SDC holds tokens and token keys, never a cluster secret. The string prefixes provide domain separation.

use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use crate::{
    codec::{CodecError, Reader, Wire},
    frame::MAC_HEADER_SIZE,
    ids::{
        ByteOffset, ClusterId, DeviceId, Generation, Incarnation, KeyId, LogTime, OperationId, ProcessId, SdcId,
        TokenId, VolumeEpoch, VolumeId,
    },
    pb, wire_enum, wire_fields,
};

/// Format version of an IO token that is not bound to a single operation (has no [`Plan`]).
const TOKEN_VERSION: u8 = 1;
/// Format version of a single-operation IO token, which ends with a [`Plan`].
const PLANNED_TOKEN_VERSION: u8 = 2;
const TOKEN_DOMAIN: &[u8] = b"pflex token v1";
const TOKEN_KEY_DOMAIN: &[u8] = b"pflex token key v1";
const SESSION_DOMAIN: &[u8] = b"pflex session v1";

/// Whether requests are authorised. False only with the feature `bench-no-auth`, which exists to measure the cost of
/// authorisation (`make bench-auth`): such a build lets any client read and write anything.
pub const IS_CHECKED: bool = !cfg!(feature = "bench-no-auth");

/// Size in bytes of an IO token's signature, and of the keys that sign tokens and requests.
pub const KEY_SIZE: usize = 32;
/// Size in bytes of the MAC that authenticates a client's IO request.
pub const MAC_SIZE: usize = 16;

/// What an IO token allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rights {
    /// The IO token allows reads only.
    Read,
    /// The IO token allows reads and writes.
    ReadWrite,
}
wire_enum!(Rights { Read = 1, ReadWrite = 2 });

/// How often an IO token may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenMode {
    /// The IO token covers any number of IOs until it expires.
    Lease,
    /// An IO token with a [`Plan`] covers that one operation. A token without one only opens sessions.
    PerIo,
}
wire_enum!(TokenMode { Lease = 1, PerIo = 2 });

impl From<TokenMode> for pb::TokenMode {
    fn from(mode: TokenMode) -> Self {
        match mode {
            TokenMode::Lease => Self::Lease,
            TokenMode::PerIo => Self::PerIo,
        }
    }
}

/// Binds a per-io token to one operation on one incarnation of one device.
///
/// A device remembers the tokens that it has seen, and its incarnation increases durably at each start (safety rule
/// S2), so no token is used twice, even after a crash (S21). The operation id also makes a retried write execute only
/// once (S7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The only device that may execute the operation of this single-use IO token.
    pub device: DeviceId,
    /// The device's incarnation when the IO token was issued; the token is void in any other.
    pub incarnation: Incarnation,
    /// The id of the write that this single-use IO token allows (safety rule S7); 0 for reads and queries.
    pub operation: OperationId,
}
wire_fields!(Plan { device, incarnation, operation });

/// The signed fields of an IO token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// The cluster that issued this IO token.
    pub cluster: ClusterId,
    /// The id of the cluster secret that signed the IO token.
    pub key: KeyId,
    /// The id of the IO token's record in the MDM.
    pub id: TokenId,
    /// The only client that may use the IO token.
    pub sdc: SdcId,
    /// The only client process that may use the IO token.
    pub process: ProcessId,
    /// The volume that this IO token gives access to.
    pub volume: VolumeId,
    /// Whether the IO token allows only reads, or writes too.
    pub rights: Rights,
    /// Start of the volume's byte range that the IO token gives access to.
    pub from: ByteOffset,
    /// End, exclusive, of the volume's byte range that the IO token gives access to.
    pub to: ByteOffset,
    /// The volume's access epoch at issue. Revoking access raises the epoch, which voids this IO token (safety rule
    /// S20).
    pub volume_epoch: VolumeEpoch,
    /// When the IO token was issued, in log time (the Raft log's clock).
    pub issued: LogTime,
    /// When the IO token expires, in log time (the Raft log's clock).
    pub expires: LogTime,
    /// Whether the IO token covers all IO until it expires (lease mode), or each IO needs its own (per-io mode).
    pub mode: TokenMode,
    /// Set in a single-operation token. The operation's range is then exactly `from..to`; `Read` allows one read or
    /// allocation query, and `ReadWrite` one write.
    pub plan: Option<Plan>,
}

impl Wire for Token {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(if self.plan.is_some() { PLANNED_TOKEN_VERSION } else { TOKEN_VERSION });
        self.cluster.encode(out);
        self.key.encode(out);
        self.id.encode(out);
        self.sdc.encode(out);
        self.process.encode(out);
        self.volume.encode(out);
        self.rights.encode(out);
        self.from.0.encode(out);
        self.to.0.encode(out);
        self.volume_epoch.encode(out);
        self.issued.encode(out);
        self.expires.encode(out);
        self.mode.encode(out);
        if let Some(plan) = &self.plan {
            plan.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        match reader.get::<u8>()? {
            version @ (TOKEN_VERSION | PLANNED_TOKEN_VERSION) => Ok(Self {
                cluster: reader.get()?,
                key: reader.get()?,
                id: reader.get()?,
                sdc: reader.get()?,
                process: reader.get()?,
                volume: reader.get()?,
                rights: reader.get()?,
                from: ByteOffset(reader.get()?),
                to: ByteOffset(reader.get()?),
                volume_epoch: reader.get()?,
                issued: reader.get()?,
                expires: reader.get()?,
                mode: reader.get()?,
                plan: (version == PLANNED_TOKEN_VERSION).then(|| reader.get()).transpose()?,
            }),
            other => Err(CodecError::BadTag { what: "token version", value: other.into() }),
        }
    }
}

/// Why an IO token is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The IO token cannot be decoded.
    #[error("malformed IO token")]
    Malformed(#[from] CodecError),
    /// The IO token is signed with a secret this side does not have: fetch the keys and try again (safety rule S21).
    #[error("IO token is signed with unknown key {0}")]
    UnknownKey(KeyId),
    /// The IO token's signature does not match: it is forged, altered, or from another cluster.
    #[error("IO token signature does not match")]
    BadSignature,
}

/// One generation of the cluster's secret for signing IO tokens. Held by MDMs and SDSs only; never printed (invariant
/// I7).
#[derive(Clone)]
pub struct Secret {
    id: KeyId,
    key: Hmac<Sha256>,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret {{ id: {} }}", self.id)
    }
}

impl Secret {
    /// Creates a secret for signing IO tokens from its id and its 32 bytes of key material.
    pub fn new(id: KeyId, bytes: &[u8; KEY_SIZE]) -> Self {
        Self { id, key: keyed(bytes) }
    }

    /// Returns the id by which IO tokens name this signing secret.
    pub const fn id(&self) -> KeyId {
        self.id
    }

    /// Signs a token. Returns its encoding with the signature appended, and the key from which session keys are
    /// derived.
    ///
    /// # Panics
    /// When the token names another key id, which is a bug of the caller.
    pub fn sign(&self, token: &Token) -> (Vec<u8>, TokenKey) {
        assert_eq!(token.key, self.id, "a token names the secret that signs it");
        let mut bytes = token.to_bytes();
        let key = self.token_key(&bytes);
        let signature = self.signature(&bytes);
        bytes.extend_from_slice(&signature);
        (bytes, key)
    }

    fn signature(&self, fields: &[u8]) -> [u8; KEY_SIZE] {
        digest(&self.key, &[TOKEN_DOMAIN, fields])
    }

    fn token_key(&self, fields: &[u8]) -> TokenKey {
        TokenKey(digest(&self.key, &[TOKEN_KEY_DOMAIN, fields]))
    }
}

/// Verifies a signed token with the secret of its key id among `secrets`.
///
/// Checks only the signature. The caller checks expiry, rights, range and epoch, at admission and at ordering (safety
/// rule S20).
///
/// # Errors
/// See [`TokenError`].
pub fn verify(signed: &[u8], secrets: &[Secret]) -> Result<(Token, TokenKey), TokenError> {
    let mut reader = Reader::new(signed);
    let token: Token = reader.get()?;
    let (fields, signature) = signed.split_at(signed.len() - reader.remaining());
    if signature.len() != KEY_SIZE {
        return Err(TokenError::BadSignature);
    }
    let secret = secrets.iter().find(|secret| secret.id == token.key).ok_or(TokenError::UnknownKey(token.key))?;
    if !equal_in_constant_time(&secret.signature(fields), signature) {
        return Err(TokenError::BadSignature);
    }
    Ok((token, secret.token_key(fields)))
}

/// A key derived from an IO token and the cluster secret. Possession proves the right to open sessions with that token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenKey([u8; KEY_SIZE]);

impl Drop for TokenKey {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.0);
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey { .. }")
    }
}

impl TokenKey {
    /// Wraps the key that the MDM sent to a client together with an IO token.
    pub const fn from_bytes(bytes: [u8; KEY_SIZE]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes of an IO token's key, for the MDM's reply to the client.
    pub const fn as_bytes(&self) -> &[u8; KEY_SIZE] {
        &self.0
    }

    /// Derives the key of one IO session between a client and a device. The SDS chooses the nonce, so a captured
    /// request is invalid in any other session.
    pub fn session_key(&self, nonce: &[u8; 16], generation: &Generation, device: DeviceId) -> SessionKey {
        let mut binding = Vec::with_capacity(64);
        generation.encode(&mut binding);
        device.encode(&mut binding);
        SessionKey(keyed(&digest(&keyed(&self.0), &[SESSION_DOMAIN, nonce, &binding])))
    }
}

/// Computes and verifies the MACs of one IO session's requests.
#[derive(Clone)]
pub struct SessionKey(Hmac<Sha256>);

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey { .. }")
    }
}

impl SessionKey {
    /// Computes a request's MAC. `header` is from `frame::encode_frame_with` or `frame::mac_header`; `body` has no MAC.
    pub fn mac(&self, header: &[u8; MAC_HEADER_SIZE], body: &[u8]) -> [u8; MAC_SIZE] {
        let tag = digest(&self.0, &[header, body]);
        tag[..MAC_SIZE].try_into().expect("16 of 32 bytes")
    }

    /// Appends an IO request and its MAC under the session key to `out`; for `frame::encode_frame_with`.
    pub fn append_with_mac(&self, header: &[u8; MAC_HEADER_SIZE], message: &impl Wire, out: &mut Vec<u8>) {
        let start = out.len();
        message.encode(out);
        let mac = if IS_CHECKED { self.mac(header, &out[start..]) } else { [0; MAC_SIZE] };
        out.extend_from_slice(&mac);
    }

    /// Verifies the MAC at the end of an IO request's `body` with the session key.
    pub fn verify_mac(&self, header: &[u8; MAC_HEADER_SIZE], body: &[u8]) -> bool {
        body.split_last_chunk::<MAC_SIZE>()
            .is_some_and(|(message, mac)| !IS_CHECKED || equal_in_constant_time(&self.mac(header, message), mac))
    }
}

/// Decodes a request body without verifying its MAC, to find the session whose key is needed to verify it.
///
/// # Errors
/// [`CodecError::Truncated`] if the body is shorter than a MAC, or the message's decoding error.
pub fn decode_unverified<T: Wire>(body: &[u8]) -> Result<T, CodecError> {
    let missing = MAC_SIZE.saturating_sub(body.len());
    let (message, _) = body.split_last_chunk::<MAC_SIZE>().ok_or(CodecError::Truncated { at: body.len(), missing })?;
    T::from_bytes(message)
}

fn keyed(key: &[u8; KEY_SIZE]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC takes a key of any length")
}

fn digest(key: &Hmac<Sha256>, parts: &[&[u8]]) -> [u8; KEY_SIZE] {
    let mut mac = key.clone();
    for part in parts {
        mac.update(part);
    }
    mac.finalize().into_bytes().into()
}

/// Compares in a time that does not depend on where the slices differ, to prevent timing attacks.
pub fn equal_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && std::hint::black_box(a.iter().zip(b).fold(0, |difference, (x, y)| difference | (x ^ y))) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token {
            cluster: ClusterId::from_bytes([1; 16]),
            key: KeyId(1),
            id: TokenId(9),
            sdc: SdcId(2),
            process: ProcessId::from_bytes([2; 16]),
            volume: VolumeId(3),
            rights: Rights::ReadWrite,
            from: ByteOffset(0),
            to: ByteOffset(1 << 30),
            volume_epoch: VolumeEpoch(1),
            issued: LogTime(1_000),
            expires: LogTime(61_000),
            mode: TokenMode::Lease,
            plan: None,
        }
    }

    fn secret(id: u32, byte: u8) -> Secret {
        Secret::new(KeyId(id), &[byte; 32])
    }

    #[test]
    fn a_signed_token_verifies_and_both_sides_derive_the_same_key() {
        let (signed, key) = secret(1, 7).sign(&token());
        assert_eq!(verify(&signed, &[secret(1, 7)]), Ok((token(), key)));
    }

    /// Releases up to 0.6.0 compute these with `ring`.
    #[test]
    fn signatures_and_macs_are_those_of_earlier_releases() {
        let by_ring = |key: &[u8], parts: &[&[u8]]| {
            ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key), &parts.concat()).as_ref().to_vec()
        };
        let fields = token().to_bytes();
        let (signed, key) = secret(token().key.get(), 7).sign(&token());
        assert_eq!(signed[fields.len()..], by_ring(&[7; KEY_SIZE], &[TOKEN_DOMAIN, &fields]));
        assert_eq!(key.0[..], by_ring(&[7; KEY_SIZE], &[TOKEN_KEY_DOMAIN, &fields]));
        let generation = Generation { boot: 1, counter: 2, process: token().process };
        let binding = [generation.to_bytes(), DeviceId(3).to_bytes()].concat();
        let session = by_ring(&key.0, &[SESSION_DOMAIN, &[5; 16], &binding]);
        let header = [6; MAC_HEADER_SIZE];
        for length in 0..200 {
            let body = vec![8; length];
            let mac = key.session_key(&[5; 16], &generation, DeviceId(3)).mac(&header, &body);
            assert_eq!(mac, by_ring(&session, &[&header, &body])[..MAC_SIZE]);
        }
    }

    #[test]
    fn every_altered_bit_is_refused() {
        let plan = Plan { device: DeviceId(3), incarnation: Incarnation(2), operation: OperationId(9) };
        for token in [token(), Token { plan: Some(plan), ..token() }] {
            let (signed, key) = secret(1, 7).sign(&token);
            assert_eq!(verify(&signed, &[secret(1, 7)]), Ok((token, key)));
            for bit in 0..signed.len() * 8 {
                let mut bad = signed.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(verify(&bad, &[secret(1, 7)]).is_err(), "bit {bit}");
            }
            for length in 0..signed.len() {
                assert!(verify(&signed[..length], &[secret(1, 7)]).is_err(), "truncated to {length}");
            }
        }
    }

    #[test]
    fn a_foreign_secret_and_an_unknown_key_are_told_apart() {
        let (signed, _) = secret(1, 7).sign(&token());
        assert_eq!(verify(&signed, &[secret(1, 8)]), Err(TokenError::BadSignature));
        assert_eq!(verify(&signed, &[secret(2, 7)]), Err(TokenError::UnknownKey(KeyId(1))));
    }

    #[test]
    fn a_request_of_one_session_verifies_in_no_other() {
        let (_, key) = secret(1, 7).sign(&token());
        let generation = Generation { boot: 1, counter: 1, process: ProcessId::from_bytes([2; 16]) };
        let here = key.session_key(&[1; 16], &generation, DeviceId(1));
        let mut body = Vec::new();
        here.append_with_mac(&[0; MAC_HEADER_SIZE], &5_u64, &mut body);
        assert!(here.verify_mac(&[0; MAC_HEADER_SIZE], &body));
        assert_eq!(decode_unverified::<u64>(&body), Ok(5));
        assert!(!here.verify_mac(&[1; MAC_HEADER_SIZE], &body), "another header");
        assert!(!key.session_key(&[2; 16], &generation, DeviceId(1)).verify_mac(&[0; MAC_HEADER_SIZE], &body), "nonce");
        assert!(
            !key.session_key(&[1; 16], &generation, DeviceId(2)).verify_mac(&[0; MAC_HEADER_SIZE], &body),
            "device"
        );
    }

    #[test]
    fn nothing_secret_is_printed() {
        let (_, key) = secret(1, 0x77).sign(&token());
        let session = key.session_key(&[1; 16], &Generation::default(), DeviceId(1));
        let printed = format!("{:?} {key:?} {session:?}", secret(1, 0x77));
        assert_eq!(printed, "Secret { id: 1 } TokenKey { .. } SessionKey { .. }");
    }
}
