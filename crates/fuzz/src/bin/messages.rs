//! Fuzzes the parsers of gRPC and command line input: cluster maps, certificates, tokens and addresses.

#![no_main]

use std::str::from_utf8;

use libfuzzer_sys::fuzz_target;
use pflex_common::{certificate::ProcessIdentity, map::ClusterMap, net::Endpoint};
use pflex_proto::{
    auth::{bearer::Bearer, join_token::JoinToken},
    pb,
};
use prost::Message as _;
use rustls_pki_types::CertificateDer;

fuzz_target!(|bytes: &[u8]| {
    let Some((&kind, rest)) = bytes.split_first() else { return };
    match kind % 5 {
        0 => drop(pb::ClusterMap::decode(rest).map(ClusterMap::from_full)),
        1 => {
            let half = rest.len() / 2;
            let map = pb::ClusterMap::decode(&rest[..half]).ok().and_then(|map| ClusterMap::from_full(map).ok());
            if let (Some(mut map), Ok(update)) = (map, pb::MapUpdate::decode(&rest[half..])) {
                drop(map.apply(update));
            }
        }
        2 => drop(ProcessIdentity::from_certificate(&CertificateDer::from(rest))),
        _ => {
            let Ok(text) = from_utf8(rest) else { return };
            if let Ok(token) = text.parse::<JoinToken>() {
                assert_eq!(token.to_string().parse(), Ok(token));
            }
            drop(text.parse::<Bearer>());
            if let Ok(endpoint) = text.parse::<Endpoint>() {
                assert_eq!(endpoint.to_string().parse::<Endpoint>().ok(), Some(endpoint));
            }
        }
    }
});
