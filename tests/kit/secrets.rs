//! Fetches the secrets that sign a cluster's IO tokens. Only storage servers get them, so the test registers as one.

use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    auth::io_token::KEY_SIZE,
    ids::ClusterId,
    pb::{
        ComponentKind, KeysRequest, RegisterRequest, SecretKey, discovery_client::DiscoveryClient,
        tokens_client::TokensClient,
    },
};

use super::{Cluster, io::TIMEOUT};

/// A fake storage server without devices, registered only to fetch the secrets that sign IO tokens.
pub(crate) struct FakeServer {
    runtime: tokio::runtime::Runtime,
    client: MdmClient,
    id: u32,
    process: Vec<u8>,
    pub(crate) cluster: ClusterId,
}

impl FakeServer {
    pub(crate) fn register(cluster: &Cluster) -> Self {
        cluster.expect(0, "sds add spy --domain default");
        let runtime = tokio::runtime::Runtime::new().expect("threads");
        let client =
            MdmClient::new("spy", vec![Endpoint::new("127.0.0.1", cluster.at(8001).port())], &TlsContext::plaintext());
        let process = vec![0x5e; 16];
        let request = RegisterRequest {
            kind: ComponentKind::Sds.into(),
            name: "spy".into(),
            process_id: process.clone(),
            ..Default::default()
        };
        let call = |connection| {
            let request = request.clone();
            async move { DiscoveryClient::new(connection).register(request).await }
        };
        let reply =
            runtime.block_on(client.read(CallTimeouts::within(TIMEOUT), call)).expect("the registration succeeds");
        let cluster = ClusterId::from_slice(&reply.cluster_id).expect("16 bytes");
        Self { runtime, client, id: reply.id, process, cluster }
    }

    /// Returns the key id and bytes of each valid version of the secret that signs IO tokens, oldest first.
    pub(crate) fn secrets(&self) -> Vec<(u32, [u8; KEY_SIZE])> {
        let call = |connection| {
            let request = KeysRequest { sds_id: self.id, process_id: self.process.clone() };
            async move { TokensClient::new(connection).keys(request).await }
        };
        let reply = self
            .runtime
            .block_on(self.client.read(CallTimeouts::within(TIMEOUT), call))
            .expect("the server is registered");
        let secret = |key: SecretKey| (key.key_id, key.secret.try_into().expect("32 bytes"));
        reply.keys.into_iter().map(secret).collect()
    }
}
