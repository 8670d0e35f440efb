//! Queries components' management ports concurrently. Unresponsive ports are skipped: cluster health does not depend on
//! them.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt as _, stream};
use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::pb::Addresses;
use tonic::{Response, Status, transport::Channel};

const MAX_CONCURRENT_QUERIES: usize = 32;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The console's cached connections to the management ports of up to `MAX` storage servers or clients.
#[derive(Debug, Default)]
pub(super) struct ManagementPorts<const MAX: usize> {
    channels: HashMap<String, Channel>,
}

/// The results of querying the management ports of all servers or all clients once.
#[derive(Debug)]
pub(super) struct QueryResults<T> {
    /// Each reply from a management port, with the name of the server or client that sent it.
    pub(super) replies: Vec<(String, T)>,
    /// Number of servers or clients whose management port did not answer the query in time, or was not asked.
    pub(super) unanswered: usize,
}

impl<const MAX: usize> ManagementPorts<MAX> {
    /// Sends `call` to the management ports of the first `MAX` servers or clients in `components`.
    pub(super) async fn query<T, F>(
        &mut self,
        mut components: impl Iterator<Item = (&str, &Addresses)>,
        tls: &TlsContext,
        call: impl Fn(Channel) -> F,
    ) -> QueryResults<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut queries = Vec::new();
        for (name, addresses) in components.by_ref().take(MAX) {
            let Ok(endpoint) = addresses.management.parse::<Endpoint>() else { continue };
            let channel = self.channels.entry(addresses.management.clone()).or_insert_with(|| endpoint.channel(tls));
            let name = name.to_owned();
            let answer = call(channel.clone());
            queries.push(async move {
                let answer = tokio::time::timeout(QUERY_TIMEOUT, answer).await;
                Some((name, answer.ok()?.ok()?.into_inner()))
            });
        }
        let expected = queries.len() + components.count();
        // Clearing the cache drops the gRPC channels to components that moved or were removed; the others reconnect.
        if self.channels.len() > MAX {
            self.channels.clear();
        }
        let replies: Vec<_> =
            stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).filter_map(async |one| one).collect().await;
        QueryResults { unanswered: expected - replies.len(), replies }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn components_beyond_the_limit_count_as_unanswered() {
        let addresses = Addresses { management: "127.0.0.1:1".into(), ..Addresses::default() };
        let components = std::iter::repeat_n(("sdc", &addresses), 5);
        let mut ports = ManagementPorts::<2>::default();
        let results = ports.query(components, &TlsContext::plaintext(), async |_| Ok(Response::new(()))).await;
        assert_eq!((results.replies.len(), results.unanswered), (2, 3));
    }
}
