//! Explains the error responses of S3 servers.
//!
//! Only the error code and the region are quoted. The server's own message may repeat the signed request.

use std::time::{Duration, SystemTime};

use bytes::BytesMut;
use hyper::{Response, header::DATE};
use pflex_common::display::format_duration;

use super::SIGNATURE_LIFETIME;
use crate::{Error, ErrorKind};

/// Whether a 404 is about the object. One about the bucket, or from a proxy, must not pass for a missing object.
pub(super) fn is_missing_key(response: &Response<BytesMut>) -> bool {
    element(response, "Code") == Some("NoSuchKey")
}

/// Whether the server may have refused a header that it does not know.
pub(super) fn is_unsupported(response: &Response<BytesMut>) -> bool {
    response.status() == 501 || matches!(element(response, "Code"), Some("InvalidArgument" | "InvalidRequest"))
}

pub(super) fn explain(response: &Response<BytesMut>, region: &str) -> Error {
    let status = response.status().as_u16();
    let code = element(response, "Code").unwrap_or_default();
    let answer = format!("HTTP {status} {code}");
    let transient = |cause: &str| Error::transient(format!("{cause} ({})", answer.trim_end()));
    let permanent = |cause: &str, remedy: &str| Error::permanent(format!("{cause} ({}); {remedy}", answer.trim_end()));
    let bucket_region = header(response, "x-amz-bucket-region").and_then(word).or(element(response, "Region"));
    match (status, code) {
        (429, _) | (_, "SlowDown") => transient("the server is throttling requests"),
        (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => Error::new(
            ErrorKind::Full,
            permanent("the bucket is full", "delete backups or raise its quota").to_string(),
        ),
        (_, "ObjectLockedByBucketPolicy") => {
            permanent("a rule of the bucket locks the object", "lock only packs/, manifests/ and backups/")
        }
        (407, _) => permanent("the proxy asks for a password", "use one that admits the workers by their addresses"),
        (501, _) => permanent("the server does not support the request", "use an S3-compatible server"),
        (500.., _) => transient("the server failed"),
        (408, _) | (_, "RequestTimeout" | "IncompleteBody" | "OperationAborted" | "ConditionalRequestConflict") => {
            transient("the server did not complete the request")
        }
        (_, "BadDigest" | "InvalidDigest" | "XAmzContentChecksumMismatch") => {
            transient("the upload was corrupted in transit")
        }
        (_, "NoSuchBucket") => permanent("the bucket does not exist", "create it, or correct the URL"),
        (400 | 403, _) if let Some(skew) = clock_skew(response) => permanent(
            &format!("this host's clock differs from the server's by {}", format_duration(skew)),
            "synchronise the clocks",
        ),
        (_, "RequestTimeTooSkewed") => {
            permanent("this host's clock differs from the server's", "synchronise the clocks")
        }
        (300..=400, _) if let Some(actual) = bucket_region.filter(|actual| *actual != region) => {
            permanent(&format!("the bucket is in region {actual}, not {region}"), "correct the region and the endpoint")
        }
        (_, "AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed" | "InvalidRegion") => {
            permanent(&format!("the server rejected region {region} or the access key id"), "correct the target")
        }
        (300..400, _) => {
            permanent("the server redirects the request", "configure the bucket's own endpoint and region")
        }
        (_, "InvalidAccessKeyId") => permanent("the server does not know the access key id", "check the credentials"),
        (_, "SignatureDoesNotMatch") => permanent("the secret access key is wrong", "check the credentials"),
        // The job keeps its progress, and continues when the target gets new credentials.
        (_, "ExpiredToken") => transient("the session token has expired; renew the credentials"),
        (_, "InvalidToken") => permanent("the session token is not valid", "renew the credentials"),
        (_, "InvalidObjectState") => permanent("the object is archived", "restore it to a readable storage class"),
        (401 | 403, _) => permanent("access is denied", "check the credentials and the bucket's policy"),
        (_, "") => permanent("the answer is not that of an S3 server", "check the endpoint"),
        _ => permanent("the server rejected the request", "check the target's URL, endpoint and region"),
    }
}

/// The difference between the clocks, if it is enough to invalidate a signature.
fn clock_skew(response: &Response<BytesMut>) -> Option<Duration> {
    let server = httpdate::parse_http_date(header(response, DATE.as_str())?).ok()?;
    let skew = SystemTime::now().duration_since(server).unwrap_or_else(|ahead| ahead.duration());
    (skew >= SIGNATURE_LIFETIME).then_some(skew)
}

fn header<'a>(response: &'a Response<BytesMut>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn element<'a>(response: &'a Response<BytesMut>, name: &str) -> Option<&'a str> {
    word(text_of(response, name)?)
}

pub(super) fn text_of<'a>(response: &'a Response<BytesMut>, name: &str) -> Option<&'a str> {
    let (_, rest) = str::from_utf8(response.body()).ok()?.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// `text`, if it is safe to show.
fn word(text: &str) -> Option<&str> {
    let plain = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    (plain && (1..=64).contains(&text.len())).then_some(text)
}
