//! S3 object lock, in compliance mode.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::Method;
use md5::{Digest as _, Md5};
use pflex_common::clock::wall_ms;
use rusty_s3::S3Action as _;

use super::{HttpRequest, MAX_LISTING_BYTES, S3Store, SIGNATURE_LIFETIME, error_response, parse_time};
use crate::{Error, Result, format::names::BACKUP_OBJECTS, store::Store as _};

/// An upload that begins this close to the next period is locked for that one, whose renewal may not list it.
const UPLOAD_MARGIN_MS: u64 = 3_600_000;

/// A lock lasts until the end of the next period, so that each object needs one renewal per period.
pub(super) fn until(days: u32, now_ms: u64) -> Option<u64> {
    let period_ms = u64::from(days) * 86_400_000;
    Some((now_ms.checked_div(period_ms)? + 2) * period_ms)
}

impl S3Store {
    pub(super) fn lock_headers(&self, key: &str) -> Vec<(&'static str, String)> {
        match until(self.lock_days, wall_ms() + UPLOAD_MARGIN_MS) {
            Some(ms) if BACKUP_OBJECTS.iter().any(|prefix| key.starts_with(prefix)) => vec![
                ("x-amz-object-lock-mode", "COMPLIANCE".to_owned()),
                ("x-amz-object-lock-retain-until-date", date(ms)),
            ],
            Some(_) | None => Vec::new(),
        }
    }

    pub(super) async fn extend_lock(&self, key: &str, until_ms: u64) -> Result<()> {
        let fields = format!("<Mode>COMPLIANCE</Mode><RetainUntilDate>{}</RetainUntilDate>", date(until_ms));
        let body = format!(r#"<Retention xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{fields}</Retention>"#);
        let headers = vec![("content-md5", STANDARD.encode(Md5::digest(&body)))];
        match self.interpret("lock", key, self.send_put(key, Some("retention"), headers, &[body.into()]).await) {
            Err(error) if !error.is_retryable() => {
                // A longer lock cannot be shortened, and the object may have been deleted since it was listed.
                if self.locked_until(key).await >= Some(until_ms) || self.get(key, Some(0..1)).await?.is_none() {
                    return Ok(());
                }
                Err(Error::permanent(format!(
                    "{error}; locks need a bucket with object lock, and s3:PutObjectRetention"
                )))
            }
            result => result.map(drop),
        }
    }

    async fn locked_until(&self, key: &str) -> Option<u64> {
        let path = format!("{}{key}", self.prefix);
        let mut action = self.bucket.get_object(self.credentials.as_ref(), &path);
        action.query_mut().insert("retention", "");
        let url = action.sign(SIGNATURE_LIFETIME);
        let response =
            self.send("lock", key, HttpRequest::new(Method::GET, url.as_str(), MAX_LISTING_BYTES)).await.ok()??;
        parse_time(error_response::text_of(&response, "RetainUntilDate")?)
    }
}

fn date(ms: u64) -> String {
    jiff::Timestamp::from_millisecond(ms as i64).unwrap_or_default().to_string()
}
