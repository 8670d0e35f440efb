//! The operator's calls to the Kubernetes API. Every change is conditional on the object that was read.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};
use ureq::{
    Agent,
    http::{Method, Request},
    tls::{PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem},
};

use super::{
    error::Error,
    objects::{Node, Pod, Secret, StatefulSet},
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// A pod has about 10 KiB, so a page stays far below [`MAX_REPLY_BYTES`].
const PODS_PER_PAGE: &str = "200";
const MAX_REPLY_BYTES: u64 = 64 << 20;

/// New values of a Secret's entries; `None` removes an entry.
pub(super) type SecretChanges = BTreeMap<String, Option<String>>;

/// A client of the API server, for one namespace.
#[derive(Clone, Debug)]
pub(super) struct Kubernetes {
    agent: Agent,
    server: String,
    namespace: String,
    token_file: PathBuf,
}

#[derive(Deserialize)]
struct PodPage {
    items: Option<Vec<Pod>>,
    metadata: PageMetadata,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

impl Kubernetes {
    /// Connects as the pod's service account.
    pub(super) fn in_pod(service_account: &Path, namespace: &str) -> Result<Self, String> {
        let variable = |name: &str| {
            std::env::var(name).map_err(|_| format!("{name} is not set; the operator must run in a Kubernetes pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let ca_file = service_account.join("ca.crt");
        let pem = fs::read(&ca_file).map_err(|error| format!("cannot read {}: {error}", ca_file.display()))?;
        let cas: Vec<_> = parse_pem(&pem)
            .filter_map(|item| if let Ok(PemItem::Certificate(ca)) = item { Some(ca) } else { None })
            .collect();
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .root_certs(RootCerts::new_with_certs(&cas))
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = Agent::config_builder().tls_config(tls.build()).timeout_global(Some(TIMEOUT)).max_redirects(0);
        // Kubernetes records the user agent as the manager of the fields that a request sets.
        let config = config.http_status_as_error(false).proxy(None).user_agent("pflex-operator");
        Ok(Self {
            agent: config.build().into(),
            server: format!("https://{host}:{port}"),
            namespace: namespace.to_owned(),
            token_file: service_account.join("token"),
        })
    }

    /// Lists the pods that match a label selector and a field selector.
    pub(super) async fn pods(&self, labels: &str, fields: &str) -> Result<Vec<Pod>, Error> {
        let mut pods = Vec::new();
        let mut next = String::new();
        loop {
            let query =
                [("labelSelector", labels), ("fieldSelector", fields), ("limit", PODS_PER_PAGE), ("continue", &next)];
            let query = query.map(|(name, value)| format!("{name}={}", percent_encode(value))).join("&");
            let page: PodPage = self.call(Method::GET, self.path(&format!("pods?{query}")), None).await?;
            pods.extend(page.items.unwrap_or_default());
            next = page.metadata.next;
            if next.is_empty() {
                return Ok(pods);
            }
        }
    }

    pub(super) async fn stateful_set(&self, name: &str) -> Result<StatefulSet, Error> {
        self.call(Method::GET, format!("/apis/apps/v1/namespaces/{}/statefulsets/{name}", self.namespace), None).await
    }

    pub(super) async fn secret(&self, name: &str) -> Result<Secret, Error> {
        self.call(Method::GET, self.path(&format!("secrets/{name}")), None).await
    }

    /// Returns `None` if the node does not exist.
    pub(super) async fn node(&self, name: &str) -> Result<Option<Node>, Error> {
        match self.call(Method::GET, format!("/api/v1/nodes/{}", percent_encode(name)), None).await {
            Ok(node) => Ok(Some(node)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Changes a Secret unless it has changed since it was read, and returns the new version.
    pub(super) async fn change_secret(&self, secret: &Secret, changes: &SecretChanges) -> Result<Secret, Error> {
        let data: BTreeMap<_, _> =
            changes.iter().map(|(entry, text)| (entry, text.as_ref().map(|text| STANDARD.encode(text)))).collect();
        let patch = json!({"metadata": {"resourceVersion": secret.metadata.resource_version}, "data": data});
        self.call(Method::PATCH, self.path(&format!("secrets/{}", secret.metadata.name)), Some(patch)).await
    }

    /// Changing an annotation also makes the kubelet refresh the pod's Secret volumes, instead of up to 90 s later.
    pub(super) async fn annotate(&self, pod: &Pod, key: &str, value: &str) -> Result<(), Error> {
        let metadata = json!({"uid": pod.metadata.uid, "annotations": {key: value}});
        self.change_pod(Method::PATCH, pod, "", json!({"metadata": metadata})).await
    }

    /// Merges `condition` into the pod's condition of the same type.
    pub(super) async fn set_condition(&self, pod: &Pod, condition: Value) -> Result<(), Error> {
        let metadata = json!({"resourceVersion": pod.metadata.resource_version});
        let patch = json!({"metadata": metadata, "status": {"conditions": [condition]}});
        self.change_pod(Method::PATCH, pod, "/status", patch).await
    }

    /// Deletes a pod if its disruption budget allows that; otherwise fails with status 429.
    pub(super) async fn evict(&self, pod: &Pod) -> Result<(), Error> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name(), "namespace": self.namespace},
            "deleteOptions": {"preconditions": {"uid": pod.metadata.uid}},
        });
        self.change_pod(Method::POST, pod, "/eviction", eviction).await
    }

    /// Deletes a pod regardless of its disruption budget.
    pub(super) async fn delete(&self, pod: &Pod) -> Result<(), Error> {
        let preconditions = json!({"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version});
        let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions});
        self.change_pod(Method::DELETE, pod, "", options).await
    }

    /// Succeeds if the pod no longer exists.
    async fn change_pod(&self, method: Method, pod: &Pod, subresource: &str, body: Value) -> Result<(), Error> {
        match self.call(method, self.path(&format!("pods/{}{subresource}", pod.name())), Some(body)).await {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(IgnoredAny) | Err(_) => Ok(()),
        }
    }

    fn path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    async fn call<T: DeserializeOwned>(&self, method: Method, path: String, body: Option<Value>) -> Result<T, Error> {
        let request = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let no_answer = |cause: String| Error::NoAnswer { request: request.clone(), cause };
        let client = self.clone();
        let sent = tokio::task::spawn_blocking(move || client.send(method, &path, body)).await;
        let (code, reply) = sent.map_err(|error| no_answer(error.to_string()))?.map_err(no_answer)?;
        if !(200..300).contains(&code) {
            let status: Value = serde_json::from_slice(&reply).unwrap_or_default();
            let message = status["message"].as_str().unwrap_or("no reason given").to_owned();
            return Err(Error::Refused { request, code, message });
        }
        // The parser's own message could quote a part of a Secret.
        serde_json::from_slice(&reply).map_err(|error| no_answer(format!("unexpected JSON at byte {}", error.column())))
    }

    fn send(&self, method: Method, path: &str, body: Option<Value>) -> Result<(u16, Vec<u8>), String> {
        // The kubelet replaces the token before it expires.
        let token = fs::read_to_string(&self.token_file)
            .map_err(|error| format!("cannot read {}: {error}", self.token_file.display()))?;
        let format =
            if method == Method::PATCH { "application/strategic-merge-patch+json" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server))
            .header("authorization", format!("Bearer {}", token.trim()))
            .header("accept", "application/json");
        let exchange = || {
            let mut reply = match body {
                Some(body) => self.agent.run(request.header("content-type", format).body(body.to_string())?)?,
                None => self.agent.run(request.body(())?)?,
            };
            Ok((reply.status().as_u16(), reply.body_mut().with_config().limit(MAX_REPLY_BYTES).read_to_vec()?))
        };
        exchange().map_err(|error: ureq::Error| error.to_string())
    }
}

fn percent_encode(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
