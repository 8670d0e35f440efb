//! Request fields that the console's HTTP API or the PowerFlex gateway does not know.
//!
//! Programs have always been able to send such fields, and PowerFlex clients send many. So they are named in the reply
//! and otherwise ignored, unless ignoring one would leave data less safe than the caller asked for.

use axum::{
    extract::{Query, Request},
    http::{HeaderValue, Method, header},
    middleware::Next,
    response::Response,
};
use serde_json::Value;

/// Limits on the number and length of unknown field names quoted in one message, because the sender controls them.
const MAX_NAMES: usize = 16;
const MAX_NAME_CHARS: usize = 64;

/// Substrings that make an unknown request field unsafe to ignore, each with the remedy for the error message.
const NEVER_IGNORED: [(&str, &str); 4] =
    [("crypt", ENCRYPTION), ("keyfile", ENCRYPTION), ("dryrun", DRY_RUN), ("checkmode", DRY_RUN)];
const DRY_RUN: &str = "only the command line has dry runs";
const ENCRYPTION: &str = "an encrypted volume needs the clients' key, so use `pflex volume create --key-file`";

/// Why a request with this unknown field is refused; none if the field may be ignored.
pub(crate) fn refusal(name: &str, value: &Value) -> Option<String> {
    let letters = name.to_lowercase().replace(['_', '-'], "");
    let (_, remedy) = NEVER_IGNORED.iter().find(|(part, _)| letters.contains(part))?;
    is_set(value).then(|| format!("unknown field {}; nothing was changed; {remedy}", format_names([name])))
}

/// Whether the value of an unknown request field enables something, as opposed to being empty or false.
pub(crate) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(truth) => *truth,
        Value::Number(number) => number.as_u64() != Some(0),
        Value::String(text) => !["", "0", "no", "none", "false"].contains(&text.to_lowercase().as_str()),
        Value::Array(_) | Value::Object(_) => true,
    }
}

/// Returns the warning that names a request's ignored fields, if there are any.
pub(crate) fn ignored_warning(names: &[&str]) -> Option<String> {
    (!names.is_empty()).then(|| format!("unknown fields were ignored: {}", format_names(names.iter().copied())))
}

/// Formats field names from a request for an error or warning, limited in number and length.
pub(crate) fn format_names<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let shown = |name: &str| name.chars().take(MAX_NAME_CHARS).flat_map(char::escape_debug).collect::<String>();
    let mut names = names.into_iter();
    let first: Vec<_> = names.by_ref().take(MAX_NAMES).map(|name| format!("`{}`", shown(name))).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Adds an HTTP `Warning` header, for responses whose body has no field for a warning.
pub(crate) fn warn(response: &mut Response, warning: &str) {
    let printable = |letter: char| if letter.is_ascii_graphic() && !"\"\\".contains(letter) { letter } else { ' ' };
    let text: String = warning.chars().map(printable).collect();
    let value = HeaderValue::try_from(format!("299 pflex \"{text}\"")).expect("the warning is printable ASCII");
    response.headers_mut().append(header::WARNING, value);
}

/// Middleware that adds a `Warning` header naming the unknown query parameters of a GET request to the HTTP API.
pub(super) async fn warn_of_unknown_parameters(request: Request, next: Next) -> Response {
    let known = super::openapi::parameters(request.uri().path()).filter(|_| request.method() == Method::GET);
    let warning = known.and_then(|known| {
        let Query(params) = Query::<Vec<(String, String)>>::try_from_uri(request.uri()).ok()?;
        ignored_warning(
            &params.iter().map(|(name, _)| name.as_str()).filter(|name| !known.contains(name)).collect::<Vec<_>>(),
        )
    });
    let mut response = next.run(request).await;
    if let Some(warning) = warning {
        warn(&mut response, &warning);
    }
    response
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn encryption_and_dry_runs_are_never_ignored() {
        for name in ["encrypted", "Encrypt", "isEncrypted", "key_file", "dry-run", "dryRun", "check_mode"] {
            assert!(refusal(name, &json!(true)).unwrap().contains(name));
            assert!(refusal(name, &json!("yes")).is_some());
            assert_eq!([json!(false), json!("FALSE"), json!(null)].map(|no| refusal(name, &no)), [None, None, None]);
        }
        assert_eq!(refusal("protectionDomainId", &json!("1")), None);
    }

    #[test]
    fn a_warning_is_bounded_and_a_valid_header() {
        let name = "\"ü\r\n".repeat(1_000);
        let warning = ignored_warning(&[name.as_str(); 100]).unwrap();
        assert!(warning.len() < 4_096 && warning.ends_with("and 84 more"), "{warning}");
        let mut response = Response::default();
        warn(&mut response, &warning);
        assert_eq!(response.headers()[header::WARNING].to_str().unwrap().matches('"').count(), 2);
    }
}
