//! A versioned bucket as it was at an earlier time.

use std::collections::BTreeMap;

use hyper::Method;
use instant_xml::FromXml;
use rusty_s3::S3Action as _;

use super::{HttpRequest, MAX_LISTING_BYTES, S3Store, SIGNATURE_LIFETIME, error_response::text_of, parse_time};
use crate::{
    Error, Result,
    format::names::DESCRIPTOR,
    store::{ListPage, ListedObject},
};

#[derive(FromXml)]
#[xml(rename_all = "PascalCase")]
struct ListVersionsResult {
    versions: Vec<Version>,
    deletions: Vec<DeleteMarker>,
    is_truncated: bool,
    next_key_marker: Option<String>,
    next_version_id_marker: Option<String>,
}

#[derive(FromXml)]
#[xml(rename_all = "PascalCase")]
struct Version {
    key: String,
    version_id: String,
    last_modified: String,
    size: u64,
}

#[derive(FromXml)]
#[xml(rename_all = "PascalCase")]
struct DeleteMarker {
    key: String,
    last_modified: String,
}

/// The time of each key's last change, and the version unless that change deleted it. Keys have the store's prefix.
type Past = BTreeMap<String, (u64, Option<Version>)>;

impl S3Store {
    pub(super) async fn past_version(&self, key: &str) -> Result<Option<String>> {
        let found = self.past_page(key, None).await?.0.remove(&format!("{}{key}", self.prefix));
        let version = found.and_then(|(_, version)| Some(version?.version_id));
        if key == DESCRIPTOR && version.as_deref() == Some("null") && self.is_unversioned().await {
            return Err(Error::permanent(format!(
                "bucket {} keeps no versions, so its past is not known",
                self.bucket.name()
            )));
        }
        Ok(version)
    }

    /// `false` also if the credentials may not ask.
    async fn is_unversioned(&self) -> bool {
        let mut action = self.bucket.get_object(self.credentials.as_ref(), "");
        action.query_mut().insert("versioning", "");
        let url = action.sign(SIGNATURE_LIFETIME);
        let reply = self.send("read", "", HttpRequest::new(Method::GET, url.as_str(), MAX_LISTING_BYTES)).await;
        matches!(reply, Ok(Some(reply)) if text_of(&reply, "Status").is_none())
    }

    pub(super) async fn list_past(&self, prefix: &str, after: Option<&str>) -> Result<ListPage> {
        let (past, next) = self.past_page(prefix, after).await?;
        let objects = past.into_iter().filter_map(|(key, (modified_ms, version))| {
            Some(ListedObject {
                key: key.strip_prefix(&self.prefix)?.to_owned(),
                bytes: version?.size,
                modified_ms,
                is_archived: false,
            })
        });
        Ok(ListPage { objects: objects.collect(), next })
    }

    /// Reads until it has seen all versions of at least one key. Also returns the last key, if more follow.
    async fn past_page(&self, prefix: &str, after: Option<&str>) -> Result<(Past, Option<String>)> {
        let mut past = Past::new();
        let mut markers = [after.map(str::to_owned), None];
        loop {
            let page = self.list_versions(prefix, &markers).await?;
            let versions =
                page.versions.into_iter().map(|it| (it.key.clone(), parse_time(&it.last_modified), Some(it)));
            let deletions = page.deletions.into_iter().map(|it| (it.key, parse_time(&it.last_modified), None));
            for (key, time, version) in versions.chain(deletions) {
                let time = time.ok_or_else(|| self.invalid_listing())?;
                let newest = past.entry(key).or_default();
                if newest.0 < time && time <= self.as_of_ms {
                    *newest = (time, version);
                }
            }
            if !page.is_truncated {
                return Ok((past, None));
            }
            let next = [page.next_key_marker, page.next_version_id_marker];
            if next == markers || past.keys().next().is_some_and(|first| Some(first.as_str()) <= after) {
                return Err(self.invalid_listing());
            }
            if past.len() > 1 {
                past.pop_last();
                let last = past.keys().next_back().cloned();
                return Ok((past, last));
            }
            markers = next;
        }
    }

    async fn list_versions(&self, prefix: &str, markers: &[Option<String>; 2]) -> Result<ListVersionsResult> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        let query = action.query_mut();
        *query = rusty_s3::Map::new();
        query.insert("versions", "");
        query.insert("prefix", format!("{}{prefix}", self.prefix));
        for (name, marker) in ["key-marker", "version-id-marker"].into_iter().zip(markers) {
            marker.iter().for_each(|marker| query.insert(name, marker));
        }
        let url = action.sign(SIGNATURE_LIFETIME);
        let reply = self
            .send("list the versions of", prefix, HttpRequest::new(Method::GET, url.as_str(), MAX_LISTING_BYTES))
            .await?;
        let parse = |body: &[u8]| {
            let (_, content) = str::from_utf8(body).ok()?.split_once("<ListVersionsResult")?.1.split_once('>')?;
            instant_xml::from_str(&format!("<ListVersionsResult>{content}")).ok()
        };
        reply.and_then(|reply| parse(reply.body())).ok_or_else(|| self.invalid_listing())
    }
}
