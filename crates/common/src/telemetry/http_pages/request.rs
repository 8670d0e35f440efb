//! Parses the head of an HTTP/1 request for `/health` or `/metrics`. Does no IO.

use crate::telemetry::metrics::openmetrics::Format;

/// Maximum size of an HTTP request's first line and headers. Proxies and browsers send 1 to 2 KB.
const MAX_HEAD_BYTES: usize = 8 << 10;
/// Maximum number of headers in a `/health` or `/metrics` request.
const MAX_HEADERS: usize = 64;

/// The monitoring page that an HTTP request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Page {
    Metrics,
    Health,
}

/// A valid HTTP request for one of the monitoring pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Request {
    pub(super) page: Page,
    /// The metrics format that the client accepts.
    pub(super) format: Format,
}

/// Why an HTTP request for a monitoring page is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HttpRejection {
    Malformed,
    TooLong,
    NoSuchPage,
    NotGet,
}

/// Parses an HTTP request's first line and headers. Returns `None` if they are still incomplete.
pub(super) fn parse(head: &[u8]) -> Result<Option<Request>, HttpRejection> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(head) {
        Ok(httparse::Status::Complete(_)) => {}
        Ok(httparse::Status::Partial) if head.len() < MAX_HEAD_BYTES => return Ok(None),
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => return Err(HttpRejection::TooLong),
        Err(_) => return Err(HttpRejection::Malformed),
    }
    let page = match path(request.path.unwrap_or_default()) {
        "/metrics" => Page::Metrics,
        "/health" => Page::Health,
        _ => return Err(HttpRejection::NoSuchPage),
    };
    if request.method != Some("GET") {
        return Err(HttpRejection::NotGet);
    }
    let accept = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("accept"));
    let open = accept.filter_map(|header| std::str::from_utf8(header.value).ok()).map(Format::from_accept_header);
    let format = open.into_iter().find(|format| *format == Format::OpenMetrics).unwrap_or(Format::Text);
    Ok(Some(Request { page, format }))
}

/// Returns the path of a request target, without the query and without the scheme and host that a proxy prepends.
fn path(target: &str) -> &str {
    let target = target.split(['?', '#']).next().unwrap_or_default();
    match target.strip_prefix("http://") {
        Some(rest) => rest.find('/').map_or("/", |at| &rest[at..]),
        None => target,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(head: &str) -> Result<Option<Request>, HttpRejection> {
        parse(head.as_bytes())
    }

    #[test]
    fn both_pages_are_found_and_prometheus_gets_the_text_it_asks_for() {
        let request = |page, format| Ok(Some(Request { page, format }));
        let prometheus = "GET /metrics HTTP/1.1\r\nHost: x\r\naccept: application/openmetrics-text;version=1.0.0;q=0.6,text/plain;q=0.5,*/*;q=0.1\r\n\r\n";
        assert_eq!(parsed(prometheus), request(Page::Metrics, Format::OpenMetrics));
        assert_eq!(parsed("GET /metrics?a=b HTTP/1.0\r\n\r\n"), request(Page::Metrics, Format::Text));
        assert_eq!(parsed("GET http://h:1/health HTTP/1.1\r\n\r\n"), request(Page::Health, Format::Text));
        for length in 0..prometheus.len() {
            assert_eq!(parsed(&prometheus[..length]), Ok(None), "after {length} bytes");
        }
    }

    #[test]
    fn everything_else_is_refused_by_name() {
        assert_eq!(parsed("POST /metrics HTTP/1.1\r\n\r\n"), Err(HttpRejection::NotGet));
        for path in ["/", "/metrics/", "*", "http://h"] {
            assert_eq!(parsed(&format!("GET {path} HTTP/1.1\r\n\r\n")), Err(HttpRejection::NoSuchPage), "{path}");
        }
        for nonsense in ["\u{16}\u{3}\u{1}", "GET /metrics\r\n\r\n", "GET /metrics HTTP/1.1\r\nno header\r\n\r\n"] {
            assert_eq!(parsed(nonsense), Err(HttpRejection::Malformed), "{nonsense:?}");
        }
        let long = format!("GET /metrics HTTP/1.1\r\na: {}", "x".repeat(MAX_HEAD_BYTES));
        assert_eq!(parsed(&long), Err(HttpRejection::TooLong));
        let many = format!("GET /metrics HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(MAX_HEADERS + 1));
        assert_eq!(parsed(&many), Err(HttpRejection::TooLong));
    }
}
