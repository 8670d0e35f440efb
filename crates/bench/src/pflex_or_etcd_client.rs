//! A client of either system, and the two operations that are compared: a small durable write, and a linearizable read
//! of one object by name.
//!
//! On pflex the write renames a volume back and forth: it is validated, ordered exactly once, audited and sent to
//! watchers. On etcd it puts a key with a value of about the same size. Neither makes the state grow.

use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Dial as _, Endpoint, TlsContext},
};
use pflex_proto::pb::{CreateVolumeRequest, ListRequest, RenameRequest, admin_client::AdminClient};
use tonic::transport::Channel;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::System;

/// The generated client for etcd's API.
#[allow(missing_docs, unreachable_pub, reason = "generated")]
mod etcd {
    tonic::include_proto!("etcdserverpb");
}

use etcd::{PutRequest, RangeRequest, kv_client::KvClient};

/// The timeouts of the command line and the daemons, with a longer deadline.
pub(crate) const DEFAULT_TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(20));
/// The pause between attempts on etcd, the shortest that the pflex client makes.
const PAUSE: Duration = Duration::from_millis(10);
/// Size of an etcd value, about that of a volume's row in the MDM's database.
const VALUE: usize = 64;

pub(crate) enum Client {
    Pflex { client: Box<MdmClient>, names: [String; 2], turn: usize },
    Etcd { members: Vec<Channel>, turn: usize, key: String },
}

impl Client {
    /// Connects benchmark client number `n` and creates the volume or etcd key that it works on.
    pub(crate) async fn open(system: System, at: &[Endpoint], n: u32) -> anyhow::Result<Self> {
        let mut client = match system {
            System::Pflex => {
                let client = MdmClient::new(format!("bench-{n}"), at.to_vec(), &TlsContext::plaintext());
                let names = [format!("bench-{n}-a"), format!("bench-{n}-b")];
                let name = make_volume(&client, &names).await?;
                Self::Pflex { client: Box::new(client), turn: usize::from(name == names[1]), names }
            }
            System::Etcd => {
                let members = at.iter().map(|member| member.channel(&TlsContext::plaintext())).collect();
                Self::Etcd { members, turn: n as usize, key: format!("bench-{n}") }
            }
        };
        client.write().await.context("the first write")?;
        Ok(client)
    }

    /// Performs one benchmark write on the MDM or etcd, retrying until it is acknowledged.
    pub(crate) async fn write(&mut self) -> anyhow::Result<()> {
        self.write_within(DEFAULT_TIMEOUTS).await
    }

    /// Like [`Self::write`], with other timeouts.
    pub(crate) async fn write_within(&mut self, timeouts: CallTimeouts) -> anyhow::Result<()> {
        match self {
            Self::Pflex { client, names, turn } => {
                let name = names[*turn].clone();
                let new_name = names[1 - *turn].clone();
                client
                    .write(timeouts, |connection, request| {
                        let rename =
                            RenameRequest { request: Some(request), name: name.clone(), new_name: new_name.clone() };
                        async move { AdminClient::new(connection).rename_volume(rename).await }
                    })
                    .await?;
                *turn = 1 - *turn;
            }
            Self::Etcd { members, turn, key } => {
                let put = PutRequest { key: key.clone().into(), value: vec![b'x'; VALUE] };
                retry(members, turn, timeouts, |member| {
                    let put = put.clone();
                    async move { KvClient::new(member).put(put).await.map(drop) }
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Makes a call that touches no state, to the MDM or etcd member that takes this client's writes.
    pub(crate) async fn empty_call(&mut self) -> anyhow::Result<()> {
        let check = HealthCheckRequest::default;
        match self {
            Self::Pflex { client, .. } => {
                client
                    .read(DEFAULT_TIMEOUTS, |member| async move { HealthClient::new(member).check(check()).await })
                    .await?;
                Ok(())
            }
            Self::Etcd { members, turn, .. } => {
                retry(members, turn, DEFAULT_TIMEOUTS, |member| async move {
                    HealthClient::new(member).check(check()).await.map(drop)
                })
                .await
            }
        }
    }

    /// Performs one linearizable benchmark read on the MDM or etcd, retrying until it is answered.
    pub(crate) async fn read(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Pflex { client, names, turn } => {
                let name = names[*turn].clone();
                let found = client
                    .read(DEFAULT_TIMEOUTS, |connection| {
                        let list = ListRequest { stale: false, name: name.clone(), brief: false };
                        async move { AdminClient::new(connection).list_volumes(list).await }
                    })
                    .await?;
                anyhow::ensure!(found.volumes.len() == 1, "{name} does not exist");
            }
            Self::Etcd { members, turn, key } => {
                let range = RangeRequest { key: key.clone().into(), serializable: false };
                retry(members, turn, DEFAULT_TIMEOUTS, |member| {
                    let range = range.clone();
                    async move { KvClient::new(member).range(range).await.map(drop) }
                })
                .await?;
            }
        }
        Ok(())
    }
}

/// Creates the volume unless an earlier run left it under one of the two names. Returns its current name.
async fn make_volume(client: &MdmClient, names: &[String; 2]) -> anyhow::Result<String> {
    for name in names {
        let list = |connection| {
            let list = ListRequest { stale: false, name: name.clone(), brief: false };
            async move { AdminClient::new(connection).list_volumes(list).await }
        };
        if client.read(DEFAULT_TIMEOUTS, list).await.is_ok() {
            return Ok(name.clone());
        }
    }
    client
        .write(DEFAULT_TIMEOUTS, |connection, request| {
            let create = CreateVolumeRequest {
                request: Some(request),
                name: names[0].clone(),
                size_bytes: 1 << 20,
                ..Default::default()
            };
            async move { AdminClient::new(connection).create_volume(create).await }
        })
        .await?;
    Ok(names[0].clone())
}

/// Calls the current etcd member, moving on to the next one after each failure or timeout, until the deadline. An
/// attempt that timed out stays in flight and may still succeed, so a short timeout cannot starve a slow etcd.
async fn retry<F, Fut>(members: &[Channel], turn: &mut usize, timeouts: CallTimeouts, call: F) -> anyhow::Result<()>
where
    F: Fn(Channel) -> Fut,
    Fut: Future<Output = Result<(), tonic::Status>>,
{
    let started = tokio::time::Instant::now();
    let mut in_flight = FuturesUnordered::new();
    loop {
        in_flight.push(call(members[*turn % members.len()].clone()));
        let error = match tokio::time::timeout(timeouts.attempt, in_flight.next()).await {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(error))) => error.to_string(),
            Ok(None) | Err(_) => "no answer in time".to_owned(),
        };
        anyhow::ensure!(started.elapsed() < timeouts.deadline, "etcd: {error}");
        *turn += 1;
        tokio::time::sleep(PAUSE).await;
    }
}
