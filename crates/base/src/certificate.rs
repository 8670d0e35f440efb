//! The identity in a certificate from the cluster's built-in CA: cluster, role and id. Pure.
//!
//! It is a URI SAN, `pflex://CLUSTER/ROLE/ID`, so processes recognise each other at any address. Externally issued
//! certificates have none and are verified by host name or IP address.

use std::{collections::BTreeMap, fmt, net::IpAddr, str::FromStr};

use pflex_proto::{auth::join_token::Fingerprint, ids::ClusterId};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use uuid::Uuid;
use webpki::EndEntityCert;
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

const SCHEME: &str = "pflex://";

pflex_proto::spelled! {
    /// The role of a process in its cluster. Commands and certificates have these words.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    pub enum ProcessRole {
        /// The certificate role of a metadata manager.
        Mdm = "mdm",
        /// The certificate role of a storage server.
        Sds = "sds",
        /// The certificate role of a storage client.
        Sdc = "sdc",
        /// Management console. Its process id is the id of the join token that it joined with.
        Mgmt = "mgmt",
    }
}

impl ProcessRole {
    /// Returns the number under which this process role is stored; these values must never change.
    pub const fn code(self) -> u32 {
        match self {
            Self::Mdm => 1,
            Self::Sds => 2,
            Self::Sdc => 3,
            Self::Mgmt => 4,
        }
    }

    /// Returns the process role for a persisted code, or `None` if the code is unknown.
    pub const fn from_code(code: u32) -> Option<Self> {
        match code {
            1 => Some(Self::Mdm),
            2 => Some(Self::Sds),
            3 => Some(Self::Sdc),
            4 => Some(Self::Mgmt),
            _ => None,
        }
    }
}

/// The error for text that names no process role (MDM, SDS, SDC or console).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown role `{0}`; expected one of mdm, sds, sdc, mgmt")]
pub struct ParseRoleError(String);

impl FromStr for ProcessRole {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        Self::from_word(text).ok_or_else(|| ParseRoleError(text.to_owned()))
    }
}

/// A process of a cluster, as its certificate names it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ProcessIdentity {
    /// The cluster that the certificate's holder belongs to.
    pub cluster: ClusterId,
    /// The role of the certificate's holder: MDM, SDS, SDC or console.
    pub role: ProcessRole,
    /// The id of the certificate's holder within its role; unlike a name, it never changes.
    pub id: u64,
}

impl fmt::Display for ProcessIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.role, self.id)
    }
}

/// Text that is not a valid [`ProcessIdentity`] URI.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{0}` is not pflex://CLUSTER/ROLE/ID")]
pub struct ParseIdentityError(String);

impl FromStr for ProcessIdentity {
    type Err = ParseIdentityError;

    fn from_str(text: &str) -> Result<Self, ParseIdentityError> {
        let parsed = text.strip_prefix(SCHEME).and_then(|rest| {
            let mut roles = rest.split('/');
            let cluster = ClusterId(Uuid::try_parse(roles.next()?).ok()?);
            let role = roles.next()?.parse().ok()?;
            let id = roles.next()?.parse().ok()?;
            roles.next().is_none().then_some(Self { cluster, role, id })
        });
        // Accept only the canonical spelling of the identity URI, which is all that the built-in CA issues.
        parsed.filter(|identity| identity.to_string() == text).ok_or_else(|| ParseIdentityError(text.to_owned()))
    }
}

impl ProcessIdentity {
    /// Returns the certificate's identity; `None` unless it has exactly one `pflex://` URI and that URI is valid.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = EndEntityCert::try_from(certificate).ok()?;
        let mut named = certificate.valid_uri_names().filter(|name| name.starts_with(SCHEME));
        let first = named.next()?.parse().ok()?;
        named.next().is_none().then_some(first)
    }
}

/// Whether a certificate has a process identity that this build cannot parse, such as one with a newer role. It must
/// not pass for a certificate without an identity, whose holder may do everything.
pub fn has_unknown_identity(certificate: &CertificateDer<'_>) -> bool {
    let is_named = |parsed: EndEntityCert<'_>| parsed.valid_uri_names().any(|name| name.starts_with(SCHEME));
    ProcessIdentity::from_certificate(certificate).is_none() && EndEntityCert::try_from(certificate).is_ok_and(is_named)
}

/// The contents of a process's certificate. Parsing verifies nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeafCertificate {
    /// The process that the certificate names; `None` for a certificate from the operator's own CA.
    pub identity: Option<ProcessIdentity>,
    /// Start of the certificate's validity period, in milliseconds since 1970.
    pub not_before_ms: u64,
    /// End of the certificate's validity period, in milliseconds since 1970.
    pub not_after_ms: u64,
    /// The raw public key in the certificate.
    pub public_key: Vec<u8>,
    /// The DNS names and IP addresses in the certificate.
    pub hosts: Vec<String>,
}

impl LeafCertificate {
    /// Parses the first certificate of a PEM chain.
    pub fn from_pem(chain: &[u8]) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(chain).ok()?;
        let (_, parsed) = parse_x509_certificate(&der).ok()?;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        let names = parsed.subject_alternative_name().ok()?;
        Some(Self {
            identity: ProcessIdentity::from_certificate(&der),
            not_before_ms: ms(parsed.validity().not_before.timestamp()),
            not_after_ms: ms(parsed.validity().not_after.timestamp()),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            hosts: names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect(),
        })
    }

    /// Whether this wall-clock time is within the certificate's validity period.
    pub const fn is_valid_at(&self, now_ms: u64) -> bool {
        self.not_before_ms <= now_ms && now_ms <= self.not_after_ms
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}

/// Returns the fingerprint of a PEM certificate, or `None` if the PEM is invalid.
pub fn fingerprint(pem: &str) -> Option<Fingerprint> {
    CertificateDer::from_pem_slice(pem.as_bytes()).ok().map(|certificate| Fingerprint::of(&certificate))
}

/// Returns the built-in cluster CAs in a PEM file, each as PEM, by cluster id and CA generation.
pub fn cluster_cas(pem: &str) -> BTreeMap<(ClusterId, u32), String> {
    let parse_ca = |block: &str| {
        let der = CertificateDer::from_pem_slice(block.as_bytes()).ok()?;
        let (_, parsed) = parse_x509_certificate(&der).ok().filter(|(_, it)| it.subject() == it.issuer())?;
        let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
        let (cluster, generation) = name.strip_prefix("pflex ")?.split_once(" authority ")?;
        Some(((ClusterId(cluster.parse().ok()?), generation.parse().ok()?), format!("{}\n", block.trim())))
    };
    pem.split_inclusive("-----END CERTIFICATE-----").filter_map(parse_ca).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_identity_uri_parses() {
        let identity = ProcessIdentity { cluster: ClusterId(Uuid::from_u128(7)), role: ProcessRole::Sds, id: 3 };
        let text = identity.to_string();
        assert_eq!(text, "pflex://00000000-0000-0000-0000-000000000007/sds/3");
        assert_eq!(text.parse(), Ok(identity));
        for bad in [
            "",
            "pflex://",
            "https://00000000-0000-0000-0000-000000000007/sds/3",
            "pflex://00000000-0000-0000-0000-000000000007/sds",
            "pflex://00000000-0000-0000-0000-000000000007/sds/03",
            "pflex://00000000-0000-0000-0000-000000000007/sds/3/",
            "pflex://00000000-0000-0000-0000-000000000007/root/3",
            "pflex://00000000000000000000000000000007/sds/3",
        ] {
            assert!(bad.parse::<ProcessIdentity>().is_err(), "{bad}");
        }
    }
}
