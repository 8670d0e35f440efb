//! Online TLS migration: a process moves between plaintext and TLS as the cluster directs (`pflex cluster secure`).
//!
//! The TLS mode is persisted next to the certificates, so it survives a restart without a configuration change. A
//! process whose configuration names certificates only reports its mode and does not migrate.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    durable_file::DurableError,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext, tls_context::TlsMode},
    tls_pem_files::TlsError,
};
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{ComponentKind, FollowReply, FollowRequest},
    rpc,
};

use crate::{CertificateError, Certificates, TlsSettings};

/// Retry interval of the TLS mode poll when there is no MDM leader or the MDMs run an older release. Shorter than the
/// leader's timeout for this process.
const RETRY: Duration = Duration::from_secs(5);
/// Retry interval when the cluster does not know this process: an operator must act, and each refusal logs an event.
const RETRY_UNKNOWN_PROCESS: Duration = Duration::from_secs(60);
const MDM_TIMEOUT: Duration = Duration::from_secs(5);

/// Spawns the certificate renewal and TLS migration tasks for a process of a `kind` such as `sdc`. They end with the
/// current runtime.
pub fn maintain(
    kind: &'static str,
    name: String,
    mdm: Vec<Endpoint>,
    data_dir: Option<&Path>,
    tls: Option<&TlsSettings>,
    context: &TlsContext,
) {
    if let Some(tls) = tls {
        tokio::spawn(Certificates::run_renewal(
            tls.dir.clone(),
            kind,
            mdm.clone(),
            data_dir.map(Path::to_owned),
            context.clone(),
        ));
    }
    if let Some(migration) = TlsMigration::new(kind, name, mdm, data_dir, tls, context) {
        tokio::spawn(migration.run());
    }
}

/// Why a step of this process's migration from plaintext to TLS failed.
#[derive(Debug, thiserror::Error)]
enum MigrationError {
    #[error(transparent)]
    Mdm(#[from] MdmError),
    #[error("{0}")]
    Key(CertificateError),
    #[error(transparent)]
    File(#[from] DurableError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl MigrationError {
    fn is_unauthorized(&self) -> bool {
        let Self::Mdm(error) = self else { return false };
        matches!(error.reason(), Some(Reason::NotLoggedIn | Reason::NotAllowed))
    }
}

/// The task that takes this process through the cluster's migration from plaintext to TLS.
#[derive(Debug)]
struct TlsMigration {
    kind: ComponentKind,
    name: String,
    mdm: Vec<Endpoint>,
    data_dir: PathBuf,
    certificates: Certificates,
    context: TlsContext,
    /// The configuration fixes the TLS mode, so the process does not migrate.
    configured: bool,
}

impl TlsMigration {
    /// Creates the process's TLS migration task; returns `None` without an MDM address or a data directory.
    fn new(
        kind: &str,
        name: String,
        mdm: Vec<Endpoint>,
        data_dir: Option<&Path>,
        tls: Option<&TlsSettings>,
        context: &TlsContext,
    ) -> Option<Self> {
        let certificates = Certificates::in_data_dir(data_dir?);
        let configured = tls.is_some_and(|tls| tls.configured);
        let kind = match kind {
            "mdm" => ComponentKind::Mdm,
            "sds" => ComponentKind::Sds,
            "sdc" => ComponentKind::Sdc,
            _console => ComponentKind::Mgmt,
        };
        (!mdm.is_empty()).then_some(Self {
            kind,
            name,
            mdm,
            data_dir: data_dir?.to_owned(),
            certificates,
            context: context.clone(),
            configured,
        })
    }

    /// Polls the cluster for the TLS mode to use, for the life of the process.
    async fn run(self) {
        let client = MdmClient::new(self.name.clone(), self.mdm.clone(), &self.context);
        let mut renews = self.context.process_identity().is_some();
        loop {
            client.learn_saved_members(&self.data_dir).await;
            let wait = match self.step(&client).await {
                Ok(wait) => wait,
                // The console has no credentials to ask for the TLS mode, and each refusal logs an event, so stop.
                Err(error) if error.is_unauthorized() && self.kind == ComponentKind::Mgmt => return,
                Err(error) => {
                    tracing::debug!(%error, "cannot fetch or apply the cluster's TLS mode; retrying");
                    if error.is_unauthorized() { RETRY_UNKNOWN_PROCESS } else { RETRY }
                }
            };
            if !renews && self.context.process_identity().is_some() {
                renews = true;
                let dir = self.certificates.dir().to_owned();
                tokio::spawn(Certificates::run_renewal(
                    dir,
                    self.kind_name(),
                    self.mdm.clone(),
                    Some(self.data_dir.clone()),
                    self.context.clone(),
                ));
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Switches to the mode that the cluster requests, and returns the delay until the next poll.
    async fn step(&self, client: &MdmClient) -> Result<Duration, MigrationError> {
        let now = self.context.mode();
        let mut reply = self.poll_mdm(client, now, Vec::new()).await?;
        if now.is_none() && requested_mode(&reply).is_some() && !self.configured {
            let key = self.certificates.load_or_create_key().map_err(MigrationError::Key)?;
            reply = self.poll_mdm(client, now, key.public_key_raw().to_vec()).await?;
            match &reply.certificates {
                Some(given) => self.certificates.save(given)?,
                // The TLS migration was cancelled while this request was in flight.
                None => return Ok(Duration::from_millis(reply.again_ms)),
            }
        }
        let to = requested_mode(&reply);
        if to == now || self.configured {
            return Ok(Duration::from_millis(reply.again_ms));
        }
        // Persist the TLS mode before reporting it to the MDM, so that it survives a crash.
        self.certificates.save_mode(to)?;
        if let Err(error) = self.certificates.install_into(&self.context, to, self.kind == ComponentKind::Mgmt) {
            // Restore the saved TLS mode, or the next start would fail on the unusable certificates.
            self.certificates.save_mode(now)?;
            return Err(error.into());
        }
        tracing::info!("{}", describe_mode(to));
        // Report the new TLS mode to the MDM at once: the TLS migration waits for every process.
        Ok(Duration::ZERO)
    }

    async fn poll_mdm(
        &self,
        client: &MdmClient,
        now: Option<TlsMode>,
        public_key: Vec<u8>,
    ) -> Result<FollowReply, MdmError> {
        let request = FollowRequest {
            kind: self.kind.into(),
            name: self.name.clone(),
            encryption: TlsMode::to_message(now).into(),
            configured: self.configured,
            public_key,
        };
        let response = client.call(CallTimeouts::within(MDM_TIMEOUT), rpc::Joining::follow, &request);
        response.await
    }

    const fn kind_name(&self) -> &'static str {
        match self.kind {
            ComponentKind::Mdm => "mdm",
            ComponentKind::Sds => "sds",
            ComponentKind::Sdc => "sdc",
            ComponentKind::Mgmt | ComponentKind::Unspecified => "mgmt",
        }
    }
}

fn requested_mode(reply: &FollowReply) -> Option<TlsMode> {
    TlsMode::from_message(reply.encryption())
}

const fn describe_mode(mode: Option<TlsMode>) -> &'static str {
    match mode {
        None => "TLS migration undone: this process uses plaintext with other hosts again",
        Some(TlsMode::Accept) => "TLS migration: this process accepts TLS",
        Some(TlsMode::Use) => "TLS migration: this process uses TLS with other hosts",
        Some(TlsMode::Require) => "TLS migration: this process requires TLS from other hosts",
    }
}
