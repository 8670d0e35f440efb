//! The token that pairs two clusters, and the certificate that each side makes for the pairing.
//!
//! A token is `pflex-peer-1.` followed by a [`PeerToken`] in URL-safe base64.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use pflex_mdm_core::command::proto::Pairing;
use pflex_proto::grpc_error_status::{self, Reason};
use prost::Message as _;
use ring::digest;
use tonic::Status;

const PREFIX: &str = "pflex-peer-1.";
const ID_BYTES: usize = 16;
const SECRET_BYTES: usize = 32;

/// The secret comes last, so that a truncated token is always refused.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(super) struct PeerToken {
    #[prost(string, repeated, tag = "1")]
    pub(super) addresses: Vec<String>,
    #[prost(bytes, tag = "2")]
    pub(super) cluster_id: Vec<u8>,
    #[prost(bytes, tag = "3")]
    pub(super) pairing_id: Vec<u8>,
    /// Of the inviting cluster's certificate, so that the other side authenticates it too.
    #[prost(bytes, tag = "4")]
    pub(super) fingerprint: Vec<u8>,
    #[prost(bytes, tag = "5")]
    pub(super) secret: Vec<u8>,
}

impl PeerToken {
    pub(super) fn to_text(&self) -> String {
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec()))
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.trim().strip_prefix(PREFIX)?).ok()?;
        let token = Self::decode(bytes.as_slice()).ok()?;
        let lengths = [&token.cluster_id, &token.pairing_id, &token.fingerprint, &token.secret].map(Vec::len);
        (lengths == [ID_BYTES, ID_BYTES, digest::SHA256_OUTPUT_LEN, SECRET_BYTES] && !token.addresses.is_empty())
            .then_some(token)
    }
}

pub(super) fn fingerprint(certificate: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, certificate).as_ref().to_vec()
}

/// Creates a pairing with a new certificate, id and secret. The peer pins the certificate, so it needs no CA and does
/// not expire.
pub(super) fn new_pairing() -> Result<Pairing, Status> {
    let made = rcgen::generate_simple_self_signed(["pflex-peer".to_owned()]).map_err(|error| {
        grpc_error_status::status(Reason::Internal, format!("cannot create a certificate for the peer: {error}"))
    })?;
    Ok(Pairing {
        pairing_id: rand::random::<[u8; ID_BYTES]>().to_vec(),
        certificate: made.cert.der().to_vec(),
        private_key: made.signing_key.serialize_der(),
        secret: rand::random::<[u8; SECRET_BYTES]>().to_vec(),
        ..Pairing::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_token_parses_and_no_part_of_it_does() {
        let token = PeerToken {
            addresses: vec!["10.0.0.1:8006".to_owned()],
            cluster_id: vec![1; 16],
            pairing_id: vec![2; 16],
            fingerprint: fingerprint(b"certificate"),
            secret: vec![3; 32],
        };
        let text = token.to_text();
        assert!(PeerToken::parse(&format!("{text}\n")) == Some(token));
        assert!((0..text.len()).all(|length| PeerToken::parse(&text[..length]).is_none()));
    }
}
