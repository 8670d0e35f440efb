//! A cluster with a console, and a client for its PowerFlex API that uses HTTPS and verifies the certificate.

use std::{
    collections::BTreeMap,
    io::Write as _,
    process::{Command, Stdio},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::kit::{Cluster, io::eventually};

pub(crate) const PASSWORD: &str = "correct:horse";

pub(crate) struct Gateway {
    pub(crate) cluster: Cluster,
    agent: ureq::Agent,
    /// The HTTP `Authorization` header of the test user `olga`, who has the operator role.
    pub(crate) operator: String,
}

impl Gateway {
    /// Starts a cluster. PowerFlex volume sizes are multiples of 8 GiB, so its sparse device files are larger than in
    /// other tests.
    pub(crate) fn start(counts: &str) -> Self {
        Self::start_in(BTreeMap::new(), counts)
    }

    /// Like `start`, with variables for every command and daemon.
    pub(crate) fn start_in(environment: BTreeMap<&'static str, String>, counts: &str) -> Self {
        let cluster = Cluster::start_in(environment, &format!("{counts} --device-size 16GiB"), |_, _| {});
        start_console(&cluster);
        let pem = eventually("the console has a certificate", || {
            std::fs::read(cluster.dir().join("mgmt1/data/https/server-cert.pem")).ok()
        });
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&[Certificate::from_pem(&pem).unwrap()]))
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = ureq::Agent::config_builder().tls_config(tls.build()).proxy(None).max_idle_connections(0);
        let agent = config.http_status_as_error(false).build().into();
        let mut gateway = Self { cluster, agent, operator: String::new() };
        assert!(gateway.user("create olga --role operator", PASSWORD));
        gateway.operator = basic("", &gateway.login("olga", PASSWORD));
        gateway
    }

    /// Whether a `pflex user` command with this password succeeds.
    pub(crate) fn user(&self, words: &str, password: &str) -> bool {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.arg("user").args(words.split(' ')).arg("--password-stdin");
        command.env_clear().env("HOME", self.cluster.dir().parent().unwrap());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        writeln!(child.stdin.take().unwrap(), "{password}").unwrap();
        child.wait().unwrap().success()
    }

    pub(crate) fn login(&self, user: &str, password: &str) -> String {
        text(&ok(self.send(&basic(user, password), "/api/login", None)))
    }

    /// Sends a GET to the PowerFlex API, or a POST if there is a body. Asserts that errors have PowerFlex's format.
    pub(crate) fn send(&self, authorization: &str, path: &str, body: Option<&str>) -> (u16, Value) {
        let url = format!("https://{}{path}", self.cluster.at(5000));
        let answer = match body {
            Some(body) => self.agent.post(url).header("authorization", authorization).send(body),
            None => self.agent.get(url).header("authorization", authorization).call(),
        };
        let mut answer = answer.unwrap();
        let status = answer.status().as_u16();
        let body = answer.body_mut().read_to_string().unwrap();
        let value = if status == 204 { Value::Null } else { serde_json::from_str(&body).expect(path) };
        let is_error = value["httpStatusCode"] == status && value["errorCode"].is_u64() && value["message"].is_string();
        assert_eq!(status >= 400, is_error, "{path}: {value}");
        (status, value)
    }

    /// Sends a GET, or a POST of JSON, to any route of the console, and returns the status and the body.
    pub(crate) fn fetch(&self, authorization: &str, path: &str, body: Option<&Value>) -> (u16, String) {
        let url = format!("https://{}{path}", self.cluster.at(5000));
        let answer = match body {
            Some(body) => self
                .agent
                .post(url)
                .header("authorization", authorization)
                .content_type("application/json")
                .send(body.to_string()),
            None => self.agent.get(url).header("authorization", authorization).call(),
        };
        let mut answer = answer.unwrap();
        (answer.status().as_u16(), String::from_utf8_lossy(&answer.body_mut().read_to_vec().unwrap()).into_owned())
    }

    /// Calls the web console's own API, not the PowerFlex one, and returns the body whatever the status.
    pub(crate) fn send_to_console(&self, key: &str, path: &str, body: Option<&Value>) -> Value {
        serde_json::from_str(&self.fetch(&format!("Bearer {key}"), &format!("/api/v1/{path}"), body).1).expect(path)
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        ok(self.send(&self.operator, &format!("/api/{path}"), None))
    }

    pub(crate) fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.send(&self.operator, &format!("/api/{path}"), Some(&body.to_string()))
    }

    pub(crate) fn post_action(&self, kind: &str, id: &str, action: &str, body: Value) -> (u16, Value) {
        self.post(&format!("instances/{kind}::{id}/action/{action}"), body)
    }

    #[track_caller]
    pub(crate) fn object(&self, kind: &str, id: &str) -> Value {
        self.get(&format!("instances/{kind}::{id}"))
    }

    pub(crate) fn ids(&self, kind: &str) -> Vec<String> {
        self.get(&format!("types/{kind}/instances")).as_array().unwrap().iter().map(|it| text(&it["id"])).collect()
    }

    #[track_caller]
    pub(crate) fn create(&self, kind: &str, body: Value) -> String {
        text(&ok(self.post(&format!("types/{kind}/instances"), body))["id"])
    }

    pub(crate) fn new_volume(&self, name: &str, gib: Value) -> (u16, Value) {
        let pool = &self.ids("StoragePool")[0];
        let body = json!({ "name": name, "storagePoolId": pool, "volumeSizeInGb": gib, "volumeClass": "unknown" });
        self.post("types/Volume/instances", body)
    }
}

pub(crate) fn start_console(cluster: &Cluster) {
    cluster.expect(0, &format!("up --mgmt --dir {}", cluster.dir().display()));
}

pub(crate) fn basic(user: &str, secret: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{secret}")))
}

#[track_caller]
pub(crate) fn ok((status, value): (u16, Value)) -> Value {
    assert_eq!(status, 200, "{value}");
    value
}

#[track_caller]
pub(crate) fn refused((status, value): (u16, Value), code: u32, words: &str) {
    assert!(status >= 400 && value["errorCode"] == code && text(&value["message"]).contains(words), "{status} {value}");
}

#[track_caller]
pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}
