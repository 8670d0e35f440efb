//! An integrity-only TLS 1.3 cipher suite: each record is plaintext plus a MAC. Peers authenticate as usual, and
//! records cannot be modified, dropped or replayed.
//!
//! RFC 9150 defines such suites with HMAC-SHA256, which takes twice as long. This one uses Poly1305 with a per-record
//! key derived by ChaCha20 (RFC 8439), passing the whole record as associated data. Its code point is in the
//! private-use range, since both ends belong to one cluster.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, Tag, UnboundKey};
use rustls::{
    CipherSuite, ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion, SupportedCipherSuite, Tls13CipherSuite,
    crypto::{
        CipherSuiteCommon,
        cipher::{
            self, AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter,
            OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls13AeadAlgorithm,
            UnsupportedOperationError,
        },
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    },
};

const SUITE_ID: CipherSuite = CipherSuite::Unknown(0xff01);
const TAG_BYTES: usize = 16;

/// Returns the integrity-only suite.
///
/// # Panics
/// Never: rustls provides the suite whose key schedule is reused.
pub(super) fn suite() -> SupportedCipherSuite {
    static SUITE: std::sync::LazyLock<Tls13CipherSuite> = std::sync::LazyLock::new(|| {
        let like = TLS13_CHACHA20_POLY1305_SHA256.tls13().expect("the base suite is a TLS 1.3 suite");
        Tls13CipherSuite {
            common: CipherSuiteCommon {
                suite: SUITE_ID,
                hash_provider: like.common.hash_provider,
                confidentiality_limit: like.common.confidentiality_limit,
            },
            hkdf_provider: like.hkdf_provider,
            aead_alg: &Integrity,
            quic: None,
        }
    });
    SupportedCipherSuite::Tls13(&SUITE)
}

struct Integrity;

impl Tls13AeadAlgorithm for Integrity {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(RecordProtection::new(&key, iv))
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(RecordProtection::new(&key, iv))
    }

    fn key_len(&self) -> usize {
        CHACHA20_POLY1305.key_len()
    }

    fn extract_keys(&self, _: AeadKey, _: Iv) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// Authenticates the TLS records of one direction of a connection.
struct RecordProtection {
    key: LessSafeKey,
    iv: Iv,
}

impl RecordProtection {
    fn new(key: &AeadKey, iv: Iv) -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key.as_ref()).expect("the key has `key_len` bytes");
        Self { key: LessSafeKey::new(key), iv }
    }

    /// Derives the nonce from the TLS record's sequence number, so no Poly1305 key is used twice.
    fn nonce(&self, record: u64) -> Nonce {
        Nonce::assume_unique_for_key(cipher::Nonce::new(&self.iv, record).0)
    }
}

impl MessageEncrypter for RecordProtection {
    fn encrypt(&mut self, message: OutboundPlainMessage<'_>, record: u64) -> Result<OutboundOpaqueMessage, Error> {
        let mut payload = PrefixedPayload::with_capacity(self.encrypted_payload_len(message.payload.len()));
        payload.extend_from_chunks(&message.payload);
        payload.extend_from_slice(&message.typ.to_array());
        let tag = self.key.seal_in_place_separate_tag(self.nonce(record), Aad::from(payload.as_ref()), &mut []);
        payload.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        Ok(OutboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, payload))
    }

    fn encrypted_payload_len(&self, length: usize) -> usize {
        length + 1 + TAG_BYTES
    }
}

impl MessageDecrypter for RecordProtection {
    fn decrypt<'a>(
        &mut self,
        mut message: InboundOpaqueMessage<'a>,
        record: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let Some((content, tag)) = message.payload.split_last_chunk::<TAG_BYTES>() else {
            return Err(Error::DecryptError);
        };
        let length = content.len();
        let tag = Tag::from(*tag);
        self.key
            .open_in_place_separate_tag(self.nonce(record), Aad::from(content), tag, &mut [], 0..)
            .map_err(|_| Error::DecryptError)?;
        message.payload.truncate(length);
        message.into_tls13_unpadded_message()
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, sync::Arc};

    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use rustls::{
        ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, crypto::CryptoProvider,
        version::TLS13,
    };

    use super::*;

    const BLOCK: &[u8] = b"what an application has written";

    fn provider(has_suite: bool) -> Arc<CryptoProvider> {
        let mut provider = rustls::crypto::ring::default_provider();
        if has_suite {
            provider.cipher_suites.insert(0, suite());
        }
        Arc::new(provider)
    }

    /// Returns a TLS client and server after their handshake, each with or without the integrity-only cipher suite.
    fn connected(client_has_suite: bool, server_has_suite: bool) -> (ClientConnection, ServerConnection) {
        let CertifiedKey { cert, signing_key } = generate_simple_self_signed(["server".to_owned()]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let config = ServerConfig::builder_with_provider(provider(server_has_suite)).with_protocol_versions(&[&TLS13]);
        let key = signing_key.serialize_der().try_into().unwrap();
        let config = config.unwrap().with_no_client_auth().with_single_cert(vec![cert.der().clone()], key).unwrap();
        let mut server = ServerConnection::new(Arc::new(config)).unwrap();
        let config = ClientConfig::builder_with_provider(provider(client_has_suite)).with_protocol_versions(&[&TLS13]);
        let config = config.unwrap().with_root_certificates(roots).with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(config), "server".try_into().unwrap()).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            let mut sent = Vec::new();
            client.write_tls(&mut sent).unwrap();
            receive(&mut server, &sent).unwrap();
            sent.clear();
            server.write_tls(&mut sent).unwrap();
            client.read_tls(&mut &*sent).unwrap();
            client.process_new_packets().unwrap();
        }
        (client, server)
    }

    fn receive(server: &mut ServerConnection, sent: &[u8]) -> Result<usize, Error> {
        server.read_tls(&mut &*sent).unwrap();
        server.process_new_packets().map(|state| state.plaintext_bytes_to_read())
    }

    fn send(client: &mut ClientConnection) -> Vec<u8> {
        let mut sent = Vec::new();
        client.writer().write_all(BLOCK).unwrap();
        client.write_tls(&mut sent).unwrap();
        sent
    }

    #[test]
    fn records_are_readable_but_tampering_is_detected() {
        let (mut client, mut server) = connected(true, true);
        let sent = send(&mut client);
        assert!(sent.windows(BLOCK.len()).any(|window| window == BLOCK), "in plain text");
        assert_eq!(receive(&mut server, &sent), Ok(BLOCK.len()));
        for byte in 5..sent.len() {
            let (mut client, mut server) = connected(true, true);
            let mut sent = send(&mut client);
            sent[byte] ^= 1;
            assert_eq!(receive(&mut server, &sent), Err(Error::DecryptError), "byte {byte}");
        }
    }

    #[test]
    fn dropped_and_replayed_records_are_detected() {
        let (mut client, mut server) = connected(true, true);
        send(&mut client);
        assert_eq!(receive(&mut server, &send(&mut client)), Err(Error::DecryptError));
        let (mut client, mut server) = connected(true, true);
        let sent = send(&mut client);
        receive(&mut server, &sent).unwrap();
        assert_eq!(receive(&mut server, &sent), Err(Error::DecryptError));
    }

    #[test]
    fn a_peer_without_the_suite_gets_full_encryption() {
        for (client_has_suite, server_has_suite) in [(true, false), (false, true)] {
            let (mut client, mut server) = connected(client_has_suite, server_has_suite);
            let sent = send(&mut client);
            assert!(!sent.windows(BLOCK.len()).any(|window| window == BLOCK));
            assert_eq!(receive(&mut server, &sent), Ok(BLOCK.len()));
        }
    }
}
