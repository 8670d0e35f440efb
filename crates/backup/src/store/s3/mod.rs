//! A store in an S3 bucket. Only the configured endpoint, proxy and credentials are used: no redirect or environment.
//!
//! Requests are signed in their URLs, which must therefore never reach a message or a log.

mod error_response;
mod http;
mod lock;
mod tls;
mod versions;

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use hyper::{Method, Response, StatusCode, Uri};
use md5::{Digest as _, Md5};
use pflex_proto::pb;
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle, actions::ListObjectsV2};

use self::http::{HttpClient, HttpRequest};
use super::{Content, ListPage, ListedObject, MAX_RECORD_BYTES, Store, too_large};
use crate::{Error, Result, Spawner, tasks};

/// The lifetime of a signature, which equals the clock skew that S3 tolerates.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// A page of 1,000 keys has about 400 KiB.
const MAX_LISTING_BYTES: u64 = 16 << 20;

pub(super) struct S3Store {
    bucket: Bucket,
    /// Empty, or ends in a slash.
    prefix: String,
    /// `None` for anonymous access.
    credentials: Option<Credentials>,
    client: HttpClient,
    spawner: Option<Spawner>,
    lock_days: u32,
    /// If not 0, the store shows the bucket as of this time, and is read-only.
    as_of_ms: u64,
    /// The server refuses the CRC32C header.
    lacks_crc32c: AtomicBool,
}

impl S3Store {
    pub(super) fn new(
        path: &str,
        location: &pb::BackupLocation,
        secrets: &pb::BackupSecrets,
        spawner: Option<Spawner>,
    ) -> Result<Self> {
        let (name, prefix) = parse_bucket_and_prefix(path)?;
        let bucket = parse_endpoint(name, location)?;
        let id = &secrets.access_key_id;
        let secret = &secrets.secret_access_key;
        let credentials = match (id.is_empty(), secret.is_empty(), &secrets.session_token) {
            (true, true, _) => None,
            (false, false, token) if token.is_empty() => Some(Credentials::new(id, secret)),
            (false, false, token) => Some(Credentials::new_with_token(id, secret, token)),
            _ => return Err(Error::permanent("S3 credentials need both an access key id and a secret access key")),
        };
        let client = HttpClient::new(bucket.base_url().as_str(), &location.ca_pem, &location.proxy)?;
        let pb::BackupLocation { lock_days, as_of_ms, .. } = *location;
        Ok(Self {
            bucket,
            prefix,
            credentials,
            client,
            spawner,
            lock_days,
            as_of_ms,
            lacks_crc32c: AtomicBool::new(false),
        })
    }

    async fn send(&self, action: &str, key: &str, request: HttpRequest<'_>) -> Result<Option<Response<BytesMut>>> {
        self.interpret(action, key, self.client.send(request).await)
    }

    fn interpret(
        &self,
        action: &str,
        key: &str,
        response: Result<Response<BytesMut>>,
    ) -> Result<Option<Response<BytesMut>>> {
        let describe = |error: Error| {
            if error.is_damage() {
                return too_large(key);
            }
            let bucket = self.bucket.name();
            let prefix = &self.prefix;
            let endpoint = self.client.authority();
            Error::new(error.kind(), format!("cannot {action} s3://{bucket}/{prefix}{key} at {endpoint}: {error}"))
        };
        let response = response.map_err(describe)?;
        match response.status() {
            status if status.is_success() => Ok(Some(response)),
            StatusCode::RANGE_NOT_SATISFIABLE if action == "read" => Ok(Some(response.map(|_| BytesMut::new()))),
            StatusCode::NOT_FOUND
                if matches!(action, "read" | "delete" | "lock") && error_response::is_missing_key(&response) =>
            {
                Ok(None)
            }
            _ => Err(describe(error_response::explain(&response, self.bucket.region()))),
        }
    }

    fn check_not_past(&self) -> Result<()> {
        match self.as_of_ms {
            0 => Ok(()),
            _ => Err(Error::permanent("the target shows its bucket as of an earlier time, so it cannot be changed")),
        }
    }

    async fn upload(&self, key: &str, content: &Content, with_crc32c: bool) -> Result<Response<BytesMut>> {
        let mut headers = self.lock_headers(key);
        // SeaweedFS verifies only MD5, and object lock needs it. It is slower than the compression, so it is otherwise
        // left out where TLS protects the data.
        if !self.client.uses_tls() || !with_crc32c || !headers.is_empty() {
            let pieces = content.pieces.clone();
            let hash = move || Ok(pieces.iter().fold(Md5::new(), |hash, piece| hash.chain_update(piece)).finalize());
            headers.push(("content-md5", STANDARD.encode(tasks::compute(self.spawner.as_ref(), hash).await?)));
        }
        headers.extend(with_crc32c.then(|| ("x-amz-checksum-crc32c", STANDARD.encode(content.crc32c.to_be_bytes()))));
        self.send_put(key, None, headers, &content.pieces).await
    }

    async fn send_put(
        &self,
        key: &str,
        subresource: Option<&'static str>,
        headers: Vec<(&'static str, String)>,
        body: &[Bytes],
    ) -> Result<Response<BytesMut>> {
        self.check_not_past()?;
        let path = format!("{}{key}", self.prefix);
        let mut action = self.bucket.put_object(self.credentials.as_ref(), &path);
        headers.iter().for_each(|(name, value)| action.headers_mut().insert(*name, value.clone()));
        subresource.into_iter().for_each(|name| action.query_mut().insert(name, ""));
        let url = action.sign(SIGNATURE_LIFETIME);
        self.client
            .send(HttpRequest { headers, body, ..HttpRequest::new(Method::PUT, url.as_str(), MAX_LISTING_BYTES) })
            .await
    }

    fn invalid_listing(&self) -> Error {
        let bucket = self.bucket.name();
        let endpoint = self.client.authority();
        Error::transient(format!("cannot list bucket {bucket}: {endpoint} did not send a valid S3 listing"))
    }

    fn parse_listing(&self, body: &[u8]) -> Option<ListPage> {
        // The parser insists on Amazon's namespace. Google has another, and some servers have none.
        let (_, content) = str::from_utf8(body).ok()?.split_once("<ListBucketResult")?.1.split_once('>')?;
        let xml = format!(r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{content}"#);
        let listing = ListObjectsV2::parse_response(&xml).ok()?;
        let objects = listing.contents.into_iter().map(|object| {
            let modified_ms = parse_time(&object.last_modified?)?;
            let key = object.key.strip_prefix(&self.prefix)?.to_owned();
            let is_archived = matches!(object.storage_class.as_deref(), Some("GLACIER" | "DEEP_ARCHIVE"));
            Some(ListedObject { key, bytes: object.size?, modified_ms, is_archived })
        });
        Some(ListPage { objects: objects.collect::<Option<_>>()?, next: listing.next_continuation_token })
    }
}

impl Store for S3Store {
    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<BytesMut>>> {
        Box::pin(async move {
            let path = format!("{}{key}", self.prefix);
            let mut action = self.bucket.get_object(self.credentials.as_ref(), &path);
            if self.as_of_ms != 0 {
                let Some(version) = self.past_version(key).await? else { return Ok(None) };
                action.query_mut().insert("versionId", version);
            }
            let url = action.sign(SIGNATURE_LIFETIME);
            let length = range.as_ref().map_or(0, |range| range.end - range.start);
            let request = HttpRequest {
                headers: range
                    .iter()
                    .map(|range| ("range", format!("bytes={}-{}", range.start, range.end - 1)))
                    .collect(),
                ..HttpRequest::new(Method::GET, url.as_str(), length.max(MAX_RECORD_BYTES))
            };
            let Some(response) = self.send("read", key, request).await? else { return Ok(None) };
            let whole = response.status() == StatusCode::OK;
            let mut body = response.into_body();
            // A server may ignore the range.
            if let Some(range) = range.filter(|_| whole) {
                body.truncate(range.end as usize);
                body = body.split_off(body.len().min(range.start as usize));
            }
            Ok(Some(body))
        })
    }

    fn put<'a>(&'a self, key: &'a str, content: &'a Content) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let with_crc32c = !self.lacks_crc32c.load(Ordering::Relaxed);
            let mut response = self.upload(key, content, with_crc32c).await;
            if with_crc32c && response.as_ref().is_ok_and(error_response::is_unsupported) {
                response = self.upload(key, content, false).await;
                self.lacks_crc32c
                    .fetch_or(response.as_ref().is_ok_and(|it| it.status().is_success()), Ordering::Relaxed);
            }
            self.interpret("write", key, response).map(drop)
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_not_past()?;
            let path = format!("{}{key}", self.prefix);
            let url = self.bucket.delete_object(self.credentials.as_ref(), &path).sign(SIGNATURE_LIFETIME);
            self.send("delete", key, HttpRequest::new(Method::DELETE, url.as_str(), MAX_LISTING_BYTES)).await.map(drop)
        })
    }

    fn list<'a>(&'a self, prefix: &'a str, token: Option<&'a str>) -> BoxFuture<'a, Result<ListPage>> {
        Box::pin(async move {
            if self.as_of_ms != 0 {
                return self.list_past(prefix, token).await;
            }
            let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
            action.with_prefix(format!("{}{prefix}", self.prefix));
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            let url = action.sign(SIGNATURE_LIFETIME);
            let request = HttpRequest::new(Method::GET, url.as_str(), MAX_LISTING_BYTES);
            let page = self.send("list", prefix, request).await?.and_then(|reply| self.parse_listing(reply.body()));
            // A repeated token would make the listing endless.
            page.filter(|page| page.next.is_none() || page.next.as_deref() != token)
                .ok_or_else(|| self.invalid_listing())
        })
    }

    fn lock_until(&self, now_ms: u64) -> Option<u64> {
        lock::until(self.lock_days, now_ms)
    }

    fn lock<'a>(&'a self, key: &'a str, until_ms: u64) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.extend_lock(key, until_ms))
    }
}

fn parse_bucket_and_prefix(path: &str) -> Result<(&str, String)> {
    let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(allowed) {
        return Err(Error::permanent("the URL must be s3://BUCKET[/PREFIX], with a bucket of letters, digits and -._"));
    }
    let segments = prefix.split('/').filter(|segment| !segment.is_empty());
    // URLs resolve dot segments, so such a prefix would reach another directory or bucket.
    if segments.clone().any(|segment| matches!(segment, "." | "..") || segment.contains(char::is_control)) {
        return Err(Error::permanent("the prefix of an S3 URL cannot contain `.`, `..` or control characters"));
    }
    Ok((name, segments.flat_map(|segment| [segment, "/"]).collect()))
}

fn parse_endpoint(bucket: &str, location: &pb::BackupLocation) -> Result<Bucket> {
    // The endpoint is not quoted, because it may contain a password.
    let invalid = || Error::permanent("an S3 target needs an endpoint of the form http[s]://HOST[:PORT]");
    let uri: Uri = location.endpoint.parse().map_err(|_| invalid())?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) || location.endpoint.contains(['@', '?', '#']) {
        return Err(invalid());
    }
    let region = if location.region.is_empty() { "us-east-1" } else { &location.region };
    if !region.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
        return Err(Error::permanent(format!("\"{}\" is not a valid S3 region", region.escape_debug())));
    }
    let style = if location.virtual_hosted { UrlStyle::VirtualHost } else { UrlStyle::Path };
    let endpoint = location.endpoint.parse().map_err(|_| invalid())?;
    Bucket::new(endpoint, style, bucket.to_owned(), region.to_owned()).map_err(|_| {
        Error::permanent(format!(
            "bucket {bucket} cannot be part of the endpoint's host name; use path-style addressing"
        ))
    })
}

fn parse_time(text: &str) -> Option<u64> {
    Some(text.parse::<jiff::Timestamp>().ok()?.as_millisecond().max(0) as u64)
}
