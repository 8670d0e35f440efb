//! The command line's console client: discovery, authentication, and errors as [`Failure`]s.
//!
//! The address comes from the first of: `--console`, `PFLEX_CONSOLE`, the `console` of a context with the same MDMs,
//! the console that `pflex up` started on this host. The variable applies only to the default cluster and is ignored if
//! the command line names one, or one cluster's token could go to another's console.

use std::env;

use pflex_common::net::Endpoint;
use pflex_mgmt::{CallError, ConsoleClient};
use pflex_proto::auth::bearer::Bearer;
use serde_json::Value;

use crate::{
    args::target::Target,
    base::error::{Exit, Failure},
    connection::{
        contexts::{self, ContextFile},
        logins,
        session::Session,
    },
    local,
};

const CONSOLE_VARIABLE: &str = "PFLEX_CONSOLE";

/// The command line's HTTP client for the web console of the selected cluster.
pub(crate) struct Console {
    client: ConsoleClient,
    session: Session,
}

impl Console {
    /// Resolves the console's address without connecting; `flag` is the value of `--console`.
    pub(crate) fn resolve(session: Session, flag: Option<String>, target: &Target) -> Result<Self, Failure> {
        let names_cluster = target.mdm.is_some() || target.context.is_some();
        let address = match explicit_address(flag, names_cluster, || env::var(CONSOLE_VARIABLE).ok()) {
            Some(address) => address,
            None => discover_address(&session.mdm().members())?,
        };
        let client = ConsoleClient::new(&address, &target.cluster_ca()?, session.timeout())
            .map_err(|error| failure("find the console", error))?;
        Ok(Self { client, session })
    }

    /// Sends a GET request to the web console's API. `what` names it in an error: "list alerts".
    pub(crate) async fn get(&self, what: &str, path: &str) -> Result<Value, Failure> {
        self.call(what, async |token| self.client.get(token, path).await).await
    }

    pub(crate) async fn post(&self, what: &str, path: &str, values: &Value) -> Result<Value, Failure> {
        self.call(what, async |token| self.client.post(token, path, values).await).await
    }

    async fn call(
        &self,
        what: &str,
        call: impl AsyncFn(&Bearer) -> Result<Value, CallError>,
    ) -> Result<Value, Failure> {
        let answer = match call(&logins::for_console(&self.session).await?).await {
            // The cached login may be from a cluster that was replaced. A rejected call had no effect, so retrying is
            // safe.
            Err(CallError::Refused { status: 401, .. }) => {
                logins::forget_for_console(&self.session.mdm().members())?;
                call(&logins::for_console(&self.session).await?).await
            }
            answer => answer,
        };
        answer.map_err(|error| failure(what, error))
    }
}

fn explicit_address(
    flag: Option<String>,
    names_cluster: bool,
    variable: impl FnOnce() -> Option<String>,
) -> Option<String> {
    flag.or_else(|| if names_cluster { None } else { variable().filter(|value| !value.is_empty()) })
}

fn discover_address(mdm: &[Endpoint]) -> Result<String, Failure> {
    let file = contexts::path().and_then(|path| ContextFile::load(&path)).unwrap_or_default();
    let configured = file.console_of(mdm).map(ToOwned::to_owned);
    configured.or_else(|| local::console_of(mdm).map(|endpoint| format!("http://{endpoint}"))).ok_or_else(|| {
        let remedy = format!("give --console https://HOST, set {CONSOLE_VARIABLE}, or add `console` to the context");
        Failure::new(Exit::Usage, "the address of this cluster's console is unknown").remedy(remedy)
    })
}

/// Maps an error from the web console's API to the same exit statuses as MDM errors.
fn failure(what: &str, error: CallError) -> Failure {
    let (exit, remedy) = match &error {
        CallError::Address(_) => (Exit::Usage, None),
        CallError::Refused { status, .. } => match status {
            400 => (Exit::Usage, None),
            401 => (Exit::NotAllowed, Some("log in with `pflex login`, or set PFLEX_TOKEN to an API key")),
            403 => (Exit::NotAllowed, None),
            404 => (Exit::NotFound, None),
            409 | 429 => (Exit::Conflict, None),
            503 => (Exit::Unreachable, None),
            _ => (Exit::Failed, None),
        },
        CallError::TimedOut(_) => (Exit::TimedOut, Some("give a longer --timeout")),
        CallError::Unreachable { .. } => {
            (Exit::Unreachable, Some("check that the console is running; for a local cluster, run `pflex up --mgmt`"))
        }
        CallError::Certificate { .. } => (
            Exit::Unreachable,
            Some("use an address that the certificate names, and give its CA by PFLEX_TLS or SSL_CERT_FILE"),
        ),
        CallError::NotAConsole(_) => (Exit::Failed, Some("check the address of the console")),
    };
    let failure = Failure::new(exit, format!("{what}: {error}"));
    let failure = if let Some(remedy) = remedy { failure.remedy(remedy) } else { failure };
    failure.cause(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_applies_only_to_the_default_cluster() {
        let of = |flag: Option<&str>, names_cluster| {
            explicit_address(flag.map(str::to_owned), names_cluster, || Some("https://default".to_owned()))
        };
        assert_eq!(of(None, false).as_deref(), Some("https://default"));
        assert_eq!(of(None, true), None);
        assert_eq!(of(Some("https://a"), true).as_deref(), Some("https://a"));
        assert_eq!(explicit_address(None, false, || Some(String::new())), None);
    }

    #[test]
    fn each_answer_of_the_console_has_its_exit_status() {
        for (status, exit) in [(400, 2), (401, 5), (403, 5), (404, 3), (409, 4), (502, 1), (503, 6)] {
            let refused = CallError::Refused { status, why: "why".to_owned() };
            assert_eq!(failure("list alerts", refused).exit() as u8, exit, "{status}");
        }
        assert_eq!(failure("x", CallError::TimedOut("http://a".to_owned())).exit(), Exit::TimedOut);
    }
}
