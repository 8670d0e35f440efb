//! Queries components' management ports concurrently. Unresponsive ports are skipped: cluster health does not depend on
//! them.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt as _, stream};
use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::pb::Addresses;
use tonic::{Response, Status, transport::Channel};

const AT_ONCE: usize = 32;
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Cached connections to up to `MOST` management ports.
#[derive(Debug, Default)]
pub(super) struct Ports<const MOST: usize> {
    channels: HashMap<String, Channel>,
}

/// The results of one round of queries.
#[derive(Debug)]
pub(super) struct Answers<T> {
    /// Each reply with its component's name.
    pub(super) said: Vec<(String, T)>,
    /// Number of components that did not answer in time.
    pub(super) unanswered: usize,
}

impl<const MOST: usize> Ports<MOST> {
    /// Sends `call` to the first `MOST` components of `whom`.
    pub(super) async fn ask<T, F>(
        &mut self,
        whom: impl Iterator<Item = (&str, &Addresses)>,
        tls: &TlsContext,
        call: impl Fn(Channel) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut asking = Vec::new();
        for (name, addresses) in whom.take(MOST) {
            let Ok(endpoint) = addresses.management.parse::<Endpoint>() else { continue };
            let channel = self.channels.entry(addresses.management.clone()).or_insert_with(|| endpoint.channel(tls));
            let (name, answer) = (name.to_owned(), call(channel.clone()));
            asking.push(async move {
                let answer = tokio::time::timeout(ANSWER_TIME, answer).await;
                Some((name, answer.ok()?.ok()?.into_inner()))
            });
        }
        let asked = asking.len();
        // Drops channels to components that moved or are gone; the others reconnect.
        if self.channels.len() > MOST {
            self.channels.clear();
        }
        let said: Vec<_> = stream::iter(asking).buffer_unordered(AT_ONCE).filter_map(async |one| one).collect().await;
        Answers { unanswered: asked - said.len(), said }
    }
}
