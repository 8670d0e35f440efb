//! Maps PowerFlex names to pflex names. OpenStack's names are base64, which pflex does not allow because names are also
//! NBD export names. Such a name is stored with the prefix `b64.` and `+/=` replaced by `-_.`. The mapping is
//! one-to-one.

use pflex_common::registration::{is_legal_name, quoted};

use super::{Error, Result};

const PREFIX: &str = "b64.";

/// Converts an object name in the PowerFlex API to its name in pflex. Snapshots taken by pflex itself are `VOLUME@NAME`
/// in both.
pub(super) fn to_cluster_name(name: &str) -> Result<String> {
    let native = || (name.split('@').all(is_legal_name) && to_api_name(name) == name).then(|| name.to_owned());
    encoded(name).or_else(native).ok_or_else(|| {
        Error::refused(format!(
            "The name {} is not allowed: use up to 63 letters, digits, `.`, `_` or `-`, beginning with a letter or digit \
             and not with `{PREFIX}`, or up to 59 characters of base64",
            quoted(name)
        ))
    })
}

/// Converts an object name in pflex to its name in the PowerFlex API.
pub(super) fn to_api_name(name: &str) -> String {
    let decoded = name.strip_prefix(PREFIX).map(|rest| rest.replace('-', "+").replace('_', "/").replace('.', "="));
    decoded.filter(|decoded| encoded(decoded).is_some()).unwrap_or_else(|| name.to_owned())
}

/// Returns a unique temporary name, for an object whose final name is not known yet.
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
        assert_eq!(to_cluster_name("+S//w==").unwrap(), "b64.-S__w..");
        for name in ["db", "+S//w==", "b64.plain", "b64.", "db@monday", "a-b_c.d"] {
            assert_eq!(to_api_name(&to_cluster_name(name).unwrap()), name);
        }
        for name in ["", "a b", "id:1", "ü", "a-b=", "b64.-S__w..", "@", &"=".repeat(60), &"x".repeat(64)] {
            assert!(to_cluster_name(name).is_err(), "{name}");
        }
    }
}
