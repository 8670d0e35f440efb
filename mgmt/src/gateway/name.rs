//! Names. OpenStack's are base64, which pflex does not allow because names are NBD export names too. Such a name is stored as
//! `b64.` and the name with `+/=` replaced by `-_.`. No two names of the API are stored alike.

use pflex_common::registration::{is_legal_name, quoted};

use super::{Error, Result};

const PREFIX: &str = "b64.";

/// The name in the cluster for a name of the API. Snapshots that pflex itself took are called `VOLUME@NAME` in both.
pub(super) fn stored(name: &str) -> Result<String> {
    let native = || (name.split('@').all(is_legal_name) && shown(name) == name).then(|| name.to_owned());
    encoded(name).or_else(native).ok_or_else(|| {
        Error::refused(format!(
            "The name {} is not allowed: use up to 63 letters, digits, `.`, `_` or `-`, beginning with a letter or digit \
             and not with `{PREFIX}`, or up to 59 characters of base64",
            quoted(name)
        ))
    })
}

/// The name in the API for a name in the cluster.
pub(super) fn shown(name: &str) -> String {
    let decoded = name.strip_prefix(PREFIX).map(|rest| rest.replace('-', "+").replace('_', "/").replace('.', "="));
    decoded.filter(|decoded| encoded(decoded).is_some()).unwrap_or_else(|| name.to_owned())
}

/// A name that nothing has, for an object whose own name is not known yet.
pub(super) fn provisional() -> String {
    format!("unnamed-{:016x}", rand::random::<u64>())
}

fn encoded(name: &str) -> Option<String> {
    let is_special = |c: char| "+/=".contains(c);
    let is_base64 = name.contains(is_special) && name.chars().all(|c| c.is_ascii_alphanumeric() || is_special(c));
    let encoded = format!("{PREFIX}{}", name.replace('+', "-").replace('/', "_").replace('=', "."));
    (is_base64 && is_legal_name(&encoded)).then_some(encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_comes_back_as_it_was_given_or_is_refused() {
        assert_eq!(stored("+S//w==").unwrap(), "b64.-S__w..");
        for name in ["db", "+S//w==", "b64.plain", "b64.", "db@monday", "a-b_c.d"] {
            assert_eq!(shown(&stored(name).unwrap()), name);
        }
        for name in ["", "a b", "id:1", "ü", "a-b=", "b64.-S__w..", "@", &"=".repeat(60), &"x".repeat(64)] {
            assert!(stored(name).is_err(), "{name}");
        }
    }
}
