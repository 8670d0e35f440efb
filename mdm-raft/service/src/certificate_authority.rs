//! The cluster's certificate authority (CA). Pure except for random keys and serial numbers: the time is an argument.
//!
//! A certificate identifies its holder by a URI ([`ProcessIdentity`]). Its host names are only for programs that do not
//! understand that URI, such as browsers and metrics scrapers.

use std::net::IpAddr;

use pflex_common::certificate::{LeafCertificate, ProcessIdentity};
use pflex_proto::ids::ClusterId;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm, date_time_ymd,
    string::Ia5String,
};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, DnsName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};
use time::{Duration, OffsetDateTime};

/// The validity period of a process's certificate.
pub const CERTIFICATE_VALIDITY: Duration = Duration::days(90);
/// Certificates are backdated by this much, so that they are valid at once despite clock skew.
const CLOCK_SKEW_MARGIN: Duration = Duration::days(1);
/// The maximum number of DNS names and IP addresses per certificate, which is sent in every handshake.
const MAX_HOSTS: usize = 16;

/// The length of an uncompressed P-256 point: the byte `4`, then both coordinates.
const POINT_BYTES: usize = 65;

/// The P-256 public key of a process, for which the cluster's CA issues a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey([u8; POINT_BYTES]);

impl PublicKey {
    /// Parses a P-256 public key from an uncompressed point. `None` if the length or the prefix is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let point: [u8; POINT_BYTES] = bytes.try_into().ok()?;
        (point[0] == 4).then_some(Self(point))
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// One generation of the cluster CA, with its private key. Each rotation of the CA adds a generation.
pub struct Signer {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    /// This CA's cross-signed certificate from its predecessor; empty if there is none.
    cross_certificate: String,
    /// The self-signed and cross-signed certificates of all earlier CAs.
    earlier_certificates: String,
}

impl Signer {
    /// Creates a self-signed CA.
    ///
    /// # Errors
    /// If the system random number generator fails.
    pub fn self_signed(cluster: ClusterId, generation: u32) -> Result<Self, Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let params = params(cluster, generation);
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            certificate,
            cross_certificate: String::new(),
            earlier_certificates: String::new(),
        })
    }

    /// Creates a CA cross-signed by this one, so that peers that trust this CA accept it at once.
    ///
    /// # Errors
    /// If the system random number generator fails.
    pub fn successor(&self, cluster: ClusterId, generation: u32) -> Result<Self, Error> {
        let next = Self::self_signed(cluster, generation)?;
        let mut params = params(cluster, generation);
        params.use_authority_key_identifier_extension = true;
        let cross_signed = params.signed_by(next.issuer.key(), &self.issuer)?.pem();
        Ok(Self {
            cross_certificate: cross_signed,
            earlier_certificates: [&*self.certificate, &self.cross_certificate, &self.earlier_certificates].concat(),
            ..next
        })
    }

    /// Loads a CA from its key, its self-signed and cross-signed certificates, and the certificates of all earlier CAs.
    ///
    /// # Errors
    /// If the key cannot be parsed.
    pub fn load(
        cluster: ClusterId,
        generation: u32,
        [certificate, cross_certificate, older]: [&str; 3],
        key: &[u8],
    ) -> Result<Self, Error> {
        let issuer = Issuer::new(params(cluster, generation), KeyPair::try_from(key)?);
        Ok(Self {
            issuer,
            certificate: certificate.to_owned(),
            cross_certificate: cross_certificate.to_owned(),
            earlier_certificates: older.to_owned(),
        })
    }

    /// Returns the CA's self-signed certificate as PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the CA's cross-signed certificate from its predecessor as PEM, or an empty string.
    pub fn cross_certificate(&self) -> &str {
        &self.cross_certificate
    }

    /// Returns the CA's private key as PKCS #8. It may be stored only in the replicated state (invariant I7).
    pub fn key(&self) -> Vec<u8> {
        self.issuer.key().serialize_der()
    }

    /// Issues a certificate for `key` and returns the PEM chain. The chain includes all CA generations, so that a peer
    /// that trusts any of them, or knows only its fingerprint, can verify it. Skips `hosts` that are neither DNS names
    /// nor IP addresses.
    ///
    /// # Errors
    /// None that a valid key and address can cause.
    pub fn sign(
        &self,
        key: &PublicKey,
        member: ProcessIdentity,
        hosts: &[String],
        now: OffsetDateTime,
    ) -> Result<String, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("pflex {} {}", member.role, member.id));
        params.subject_alt_names = alternative_names(hosts);
        params.subject_alt_names.push(SanType::URI(Ia5String::try_from(member.to_string())?));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(serial_number());
        // A certificate that begins before 1970 cannot be verified at any time, and so could not be reissued.
        params.not_before = (now - CLOCK_SKEW_MARGIN).max(OffsetDateTime::UNIX_EPOCH);
        params.not_after = now + CERTIFICATE_VALIDITY;
        Ok(params.signed_by(key, &self.issuer)?.pem()
            + &self.certificate
            + &self.cross_certificate
            + &self.earlier_certificates)
    }
}

/// Returns the contents of a certificate if one of `cas` signed it, whether or not it is valid now. Both are PEM.
pub fn verify_ignoring_time(certificate: &str, cas: &str) -> Option<LeafCertificate> {
    let leaf = LeafCertificate::from_pem(certificate.as_bytes())?;
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(cas.as_bytes()).flatten());
    let then = UnixTime::since_unix_epoch(std::time::Duration::from_millis(leaf.not_before_ms));
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
    let parsed = ParsedCertificate::try_from(&der).ok()?;
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], then, algorithms).ok().map(|()| leaf)
}

fn alternative_names(hosts: &[String]) -> Vec<SanType> {
    let mut names = Vec::new();
    for name in hosts.iter().filter_map(|host| alternative_name(host)) {
        if names.len() < MAX_HOSTS && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Converts a host name or IP address to a certificate's subject alternative name. Wildcard names yield `None`.
fn alternative_name(host: &str) -> Option<SanType> {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']);
    if let Ok(ip) = host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        return (!ip.is_unspecified()).then_some(SanType::IpAddress(ip));
    }
    DnsName::try_from(host).ok()?;
    Ia5String::try_from(host.to_ascii_lowercase()).ok().map(SanType::DnsName)
}

/// rcgen's default is a hash of the public key, which a renewal keeps. Firefox refuses a serial number that its issuer
/// used before.
fn serial_number() -> SerialNumber {
    SerialNumber::from_slice(&rand::random::<[u8; 16]>())
}

/// Returns the certificate parameters of a CA generation. Together with the key they recreate the issuer.
fn params(cluster: ClusterId, generation: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("pflex {cluster} authority {generation}"));
    // No path length limit, so that this CA can cross-sign its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.serial_number = Some(serial_number());
    // Trust in a CA ends when it is dropped. Dates would let a wrong clock at its creation, or a long outage, end the
    // cluster.
    params.not_before = OffsetDateTime::UNIX_EPOCH;
    params.not_after = date_time_ymd(9999, 12, 31);
    params
}

#[cfg(test)]
mod tests {
    use pflex_common::certificate::ProcessRole;
    use uuid::Uuid;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn verified(chain: &str, ca: &str, days_later: u64) -> Result<(), rustls::Error> {
        let read = |pem: &str| CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>().unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(read(ca).remove(0)).unwrap();
        let chain = read(chain);
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(NOW as u64 + days_later * 86_400));
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms.all;
        let certificate = ParsedCertificate::try_from(&chain[0]).unwrap();
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &chain[1..], now, algorithms)
    }

    #[test]
    fn a_reloaded_ca_signs_like_the_original_and_another_ca_does_not() {
        let cluster = ClusterId(Uuid::from_u128(7));
        let now = OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let new = Signer::self_signed(cluster, 1).unwrap();
        let reloaded = Signer::load(cluster, 1, [new.certificate(), "", ""], &new.key()).unwrap();
        let other = Signer::self_signed(cluster, 1).unwrap();
        let key = PublicKey::from_bytes(KeyPair::generate().unwrap().public_key_raw()).unwrap();
        let member = ProcessIdentity { cluster, role: ProcessRole::Sds, id: 3 };
        for signer in [&new, &reloaded] {
            let chain = signer.sign(&key, member, &["10.0.0.1".to_owned()], now).unwrap();
            verified(&chain, new.certificate(), 0).unwrap();
            assert!(verified(&chain, other.certificate(), 0).is_err());
            assert!(
                verified(&chain, new.certificate(), 89).is_ok() && verified(&chain, new.certificate(), 91).is_err()
            );
            let first = CertificateDer::from_pem_slice(chain.as_bytes()).unwrap();
            assert_eq!(ProcessIdentity::from_certificate(&first), Some(member));
        }
    }

    #[test]
    fn trust_in_a_ca_extends_to_its_successors_but_not_the_reverse() {
        let cluster = ClusterId(Uuid::from_u128(7));
        let now = OffsetDateTime::from_unix_timestamp(NOW).unwrap();
        let first = Signer::self_signed(cluster, 1).unwrap();
        let second = first.successor(cluster, 2).unwrap();
        let third = second.successor(cluster, 3).unwrap();
        let key = PublicKey::from_bytes(KeyPair::generate().unwrap().public_key_raw()).unwrap();
        let member = ProcessIdentity { cluster, role: ProcessRole::Mdm, id: 1 };
        let chain = |signer: &Signer| signer.sign(&key, member, &[], now).unwrap();
        for trusted in [&first, &second, &third] {
            verified(&chain(&third), trusted.certificate(), 0).unwrap();
        }
        assert!(verified(&chain(&first), third.certificate(), 0).is_err());
        let other_ca = Signer::self_signed(cluster, 1).unwrap();
        assert!(verified(&chain(&third), other_ca.certificate(), 0).is_err());
    }

    fn signed(signer: &Signer, key: &PublicKey, hosts: &[&str], at_seconds: i64) -> String {
        let member = ProcessIdentity { cluster: ClusterId(Uuid::from_u128(7)), role: ProcessRole::Sds, id: 3 };
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        signer.sign(key, member, &hosts, OffsetDateTime::from_unix_timestamp(at_seconds).unwrap()).unwrap()
    }

    fn signer_and_key() -> (Signer, PublicKey) {
        let key = PublicKey::from_bytes(KeyPair::generate().unwrap().public_key_raw()).unwrap();
        (Signer::self_signed(ClusterId(Uuid::from_u128(7)), 1).unwrap(), key)
    }

    #[test]
    fn a_certificate_carries_each_valid_host_once() {
        let (signer, key) = signer_and_key();
        let hosts =
            |given: &[&str]| LeafCertificate::from_pem(signed(&signer, &key, given, NOW).as_bytes()).unwrap().hosts;
        let given = ["Node1.test.", "node1.test", "10.0.0.1", "[fd00::1]", "0.0.0.0", "*.test", "a b", ""];
        assert_eq!(hosts(&given), ["node1.test", "10.0.0.1", "fd00::1"]);
        let many: Vec<String> = (0..100).map(|n| format!("node{n}")).collect();
        assert_eq!(hosts(&many.iter().map(String::as_str).collect::<Vec<_>>()).len(), MAX_HOSTS);
    }

    #[test]
    fn each_certificate_for_one_key_has_its_own_serial_number() {
        let (signer, key) = signer_and_key();
        // The serial number is the only field that can differ, and it ends within the first 32 bytes after the outer
        // header.
        let head =
            || CertificateDer::from_pem_slice(signed(&signer, &key, &[], NOW).as_bytes()).unwrap()[4..36].to_vec();
        assert_ne!(head(), head());
    }

    #[test]
    fn a_rotated_ca_is_accepted_decades_later() {
        const DAYS: u64 = 30 * 365;
        let (first, key) = signer_and_key();
        let second = first.successor(ClusterId(Uuid::from_u128(7)), 2).unwrap();
        let chain = signed(&second, &key, &[], NOW + i64::try_from(DAYS * 86_400).unwrap());
        verified(&chain, first.certificate(), DAYS).unwrap();
    }

    #[test]
    fn ignoring_time_still_requires_a_trusted_signature() {
        let (signer, key) = signer_and_key();
        let (other, _) = signer_and_key();
        for signed_at in [0, NOW, 2 * NOW] {
            let chain = signed(&signer, &key, &[], signed_at);
            assert_eq!(verify_ignoring_time(&chain, signer.certificate()).unwrap().public_key, key.0);
            assert_eq!(verify_ignoring_time(&chain, other.certificate()), None);
        }
        assert_eq!(verify_ignoring_time("no certificate", signer.certificate()), None);
    }

    #[test]
    fn only_a_p256_point_parses_as_a_public_key() {
        assert!(PublicKey::from_bytes(&[4; 65]).is_some());
        for bad in [&[4; 64][..], &[2; 65], &[]] {
            assert!(PublicKey::from_bytes(bad).is_none());
        }
    }
}
