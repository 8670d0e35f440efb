//! Fetches `/health` and `/metrics` from every process of a cluster.

use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use pflex_common::net::{Endpoint, TlsContext, fetch_page};
use pflex_proto::pb::Component;

use crate::Part;

/// The pages are fetched concurrently and with a timeout, so a rack that is down delays the bundle by only seconds.
const MAX_CONCURRENT_PAGES: usize = 32;
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Yields the health and the metrics of each process, with their names in the bundle, in no particular order.
pub fn process_pages(components: &[Component], tls: &TlsContext) -> impl Stream<Item = (String, Part)> + Send + use<> {
    let mut fetches = Vec::new();
    // A console's port is for browsers, and often on its own loopback.
    for component in components.iter().filter(|component| component.kind() != pflex_proto::pb::ComponentKind::Mgmt) {
        let kind = component.kind().as_str_name().trim_start_matches("COMPONENT_KIND_").to_lowercase();
        let addresses = component.addresses.clone().unwrap_or_default();
        let address = if addresses.management.is_empty() { addresses.api } else { addresses.management };
        for (path, extension) in [("health", "json"), ("metrics", "txt")] {
            let name = format!("{path}/{kind}/{}.{extension}", component.name);
            let address = address.clone();
            let tls = tls.clone();
            fetches.push(async move { (name, fetch(&address, path, &tls).await) });
        }
    }
    stream::iter(fetches).buffer_unordered(MAX_CONCURRENT_PAGES)
}

async fn fetch(address: &str, path: &str, tls: &TlsContext) -> Part {
    let endpoint: Endpoint =
        address.parse().map_err(|_| "it has never registered with the MDMs, so its address is unknown")?;
    match tokio::time::timeout(PAGE_TIMEOUT, fetch_page(&endpoint, &format!("/{path}"), tls)).await {
        Ok(answer) => answer.map(|(_, body)| body).map_err(|error| format!("{endpoint}: {error}")),
        Err(_) => Err(format!("{endpoint} did not answer")),
    }
}
