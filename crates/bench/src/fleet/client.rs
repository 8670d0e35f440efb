//! A played client: it has one mapped volume, and renews its token.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Context as _;
use pflex_common::mdm::MdmClient;
use pflex_proto::{
    auth::io_token::Token,
    codec::Reader,
    pb::{
        Access, ComponentKind, CreateSdcRequest, CreateVolumeRequest, HealthReport, IssueTokensRequest,
        MapVolumeRequest, RegisterRequest, VolumeKeyReport, admin_client::AdminClient, tokens_client::TokensClient,
    },
};

use super::{
    Fleet,
    component::{Component, REQUEST_TIMEOUTS, SETUP_TIMEOUTS, paced},
};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
const VOLUME_BYTES: u64 = 64 << 20;

pub(super) struct Client {
    component: Component,
    volume: u64,
}

impl Client {
    /// Creates the client and its volume, unless an earlier run did.
    pub(super) async fn register(fleet: Arc<Fleet>, number: u32) -> anyhow::Result<Self> {
        let pool = fleet.pool_name(number);
        let mut component = Component::new(fleet, ComponentKind::Sdc, number);
        let create = |connection, request| {
            let create = CreateSdcRequest { request: Some(request), name: component.name.clone(), if_not_exists: true };
            async move { AdminClient::new(connection).create_sdc(create).await }
        };
        component.client.write(SETUP_TIMEOUTS, create).await.context("create")?;
        component.register(RegisterRequest::default()).await.context("register")?;
        let volume = format!("{}-volume", component.name);
        create_volume(&component.client, &volume, &pool).await?;
        let map = |connection, request| {
            let map = MapVolumeRequest {
                request: Some(request),
                volume: volume.clone(),
                sdc: component.name.clone(),
                access: Access::ReadWrite.into(),
                ..Default::default()
            };
            async move { AdminClient::new(connection).map_volume(map).await }
        };
        let mapped = component.client.write(SETUP_TIMEOUTS, map).await.context("map its volume")?;
        Ok(Self { component, volume: mapped.volume.unwrap_or_default().id })
    }

    pub(super) async fn run(self) {
        let component = &self.component;
        let details = || HealthReport {
            follows_layers: true,
            map_revision: Some(*component.revision.borrow()),
            links: component.link_reports(),
            volume_keys: Some(VolumeKeyReport::default()),
            ..HealthReport::default()
        };
        tokio::join!(component.report(details), component.watch(), self.renew());
    }

    async fn renew(&self) {
        let Component { fleet, name, number, .. } = &self.component;
        self.component.wait_for_turn(RENEWAL_INTERVAL).await;
        let mut tick = paced(RENEWAL_INTERVAL);
        loop {
            tick.tick().await;
            match self.issue().await {
                Ok(token) => {
                    fleet.tokens[*number as usize].store(token.id.get(), Ordering::Relaxed);
                    fleet.counts.renewals.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => fleet.counts.record_failure(name, "a renewal", &error),
            }
        }
    }

    async fn issue(&self) -> anyhow::Result<Token> {
        let call = |connection, request| {
            let issue = IssueTokensRequest {
                request: Some(request),
                sdc_id: self.component.id,
                process_id: self.component.process.clone(),
                volume_ids: vec![self.volume],
                plans: Vec::new(),
                encrypts: true,
            };
            async move { TokensClient::new(connection).issue(issue).await }
        };
        let reply = self.component.client.write(REQUEST_TIMEOUTS, call).await?;
        let issued = reply.tokens.first().context("no token was issued")?;
        Ok(Reader::new(&issued.token).get()?)
    }
}

pub(super) async fn create_volume(client: &MdmClient, name: &str, pool: &str) -> anyhow::Result<()> {
    let call = |connection, request| {
        let create = CreateVolumeRequest {
            request: Some(request),
            name: name.to_owned(),
            pool: pool.to_owned(),
            size_bytes: VOLUME_BYTES,
            if_not_exists: true,
            ..Default::default()
        };
        async move { AdminClient::new(connection).create_volume(create).await }
    };
    client.write(SETUP_TIMEOUTS, call).await.context("create a volume").map(drop)
}
