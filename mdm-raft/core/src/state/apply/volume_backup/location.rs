//! Validates the location of a backup target. Errors do not quote it: a mistyped URL may contain a password.

use crate::{command::proto::BackupLocation, state::limits::MAX_TEXT_BYTES};

/// The longest bundle of CA certificates.
const MAX_CA_BYTES: usize = 32 << 10;
/// Nobody can lift a lock, so a mistyped period must not last for decades.
const MAX_LOCK_DAYS: u32 = 366;
const S3: &str = "s3://";

pub(super) fn is_s3(location: &BackupLocation) -> bool {
    location.url.starts_with(S3)
}

/// Returns whether two locations are spelled alike. Other spellings of one location are not detected.
pub(super) fn is_same(a: &BackupLocation, b: &BackupLocation) -> bool {
    let same = |a: &str, b: &str| a.trim_end_matches('/') == b.trim_end_matches('/');
    same(&a.url, &b.url) && same(&a.endpoint, &b.endpoint) && a.as_of_ms == b.as_of_ms
}

/// Returns what is wrong with a location.
pub(super) fn check(location: &BackupLocation) -> Result<(), String> {
    let BackupLocation { url, endpoint, region, virtual_hosted, ca_pem, proxy, lock_days, as_of_ms } = location;
    for (field, text) in [("URL", url), ("endpoint", endpoint), ("region", region), ("proxy", proxy)] {
        if text.len() > MAX_TEXT_BYTES || text.chars().any(char::is_control) {
            return Err(format!("its {field} must have at most {MAX_TEXT_BYTES} bytes and no control characters"));
        }
    }
    let require = |holds: bool, what: &str| if holds { Ok(()) } else { Err(what.to_owned()) };
    require(!url.split('/').any(|part| part == ".."), "its URL must not contain `..`")?;
    if let Some(directory) = url.strip_prefix("file:///") {
        require(!directory.trim_matches('/').is_empty(), "its directory must not be the root directory")?;
        require(
            proxy.is_empty() && (*lock_days, *as_of_ms) == (0, 0),
            "only a bucket has a proxy, locks and versions",
        )?;
        let is_plain = endpoint.is_empty() && region.is_empty() && !virtual_hosted && ca_pem.is_empty();
        return require(is_plain, "a directory takes no endpoint, region, CA or virtual-hosted style");
    }
    let path = url.strip_prefix(S3).ok_or("its URL must be s3://BUCKET[/PREFIX] or file:///DIRECTORY")?;
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'));
    let bucket = path.split('/').next().unwrap_or_default();
    require(!bucket.is_empty() && is_word(bucket), "its bucket name must consist of letters, digits, `.`, `-` or `_`")?;
    require(is_word(region), "its region must consist of letters, digits, `.`, `-` or `_`")?;
    require(!endpoint.is_empty(), "an S3 target needs an endpoint; give one like --endpoint https://s3.example.com")?;
    let host = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://")).unwrap_or_default();
    let host = host.trim_end_matches('/');
    require(
        !host.is_empty() && host.split([':', '[', ']']).all(is_word),
        "its endpoint must be http[s]://HOST[:PORT], without a user name or a path",
    )?;
    let is_host = |host: &str| host.trim_end_matches('/').split([':', '[', ']']).all(is_word);
    require(
        proxy.is_empty() || proxy.strip_prefix("http://").is_some_and(is_host),
        "its proxy must be http://HOST:PORT, without a user name",
    )?;
    require(*lock_days <= MAX_LOCK_DAYS, &format!("its locks can last at most {MAX_LOCK_DAYS} days"))?;
    // The location is shown to every user, so a key that was given by mistake must not be stored in it.
    require(!ca_pem.contains("PRIVATE KEY"), "its CA file contains a private key; give only certificates")?;
    require(
        ca_pem.is_empty() || ca_pem.len() <= MAX_CA_BYTES && ca_pem.contains("-----BEGIN CERTIFICATE-----"),
        "its CA file must hold certificates in PEM format, of at most 32 KiB",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(url: &str, endpoint: &str) -> BackupLocation {
        BackupLocation { url: url.into(), endpoint: endpoint.into(), ..BackupLocation::default() }
    }

    #[test]
    fn bad_locations_are_explained_without_being_quoted() {
        for (url, endpoint) in
            [("file:///a/b", ""), ("s3://b", "http://[::1]:9000"), ("s3://b/c/d", "https://h.example/")]
        {
            assert_eq!(check(&location(url, endpoint)), Ok(()));
        }
        for (url, endpoint, expected) in [
            ("/a", "", "must be s3://"),
            ("file://a", "", "must be s3://"),
            ("file:///", "", "root directory"),
            ("file:///a/../b", "", "`..`"),
            ("file:///a", "http://h", "takes no endpoint"),
            ("file:///a\n", "", "control characters"),
            ("s3://", "http://h", "bucket name"),
            ("s3://key:hunter2@b", "http://h", "bucket name"),
            ("s3://b", "", "needs an endpoint"),
            ("s3://b", "h:9000", "http[s]://HOST"),
            ("s3://b", "https://key:hunter2@h", "without a user name"),
            ("s3://b", "https://h/b", "or a path"),
        ] {
            let why = check(&location(url, endpoint)).unwrap_err();
            assert!(why.contains(expected) && !why.contains("hunter2"), "{url} at {endpoint}: {why}");
        }
        let ca_pem = "-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----".to_owned();
        assert!(
            check(&BackupLocation { ca_pem, ..location("s3://b", "https://h") }).unwrap_err().contains("private key")
        );
    }
}
