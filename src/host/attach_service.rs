//! Calls this host's attach service (`pflex attachd`), and starts it on demand.

use std::{
    error::Error as _,
    fs::DirBuilder,
    io,
    os::unix::fs::DirBuilderExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use pflex_attach::Paths;
use pflex_proto::pb::{
    AttachRequest, Attachment, DetachReply, DetachRequest, ListAttachmentsRequest,
    sdc_attachments_client::SdcAttachmentsClient,
};
use tonic::{Code, Response, Status, transport::Channel};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    connection::session::DEFAULT_TIMEOUT,
    host::process,
};

/// The service's systemd unit.
pub(crate) const UNIT: &str = "pflex-attach.service";
/// The variable that moves the service's files to a private directory.
const ROOT_VARIABLE: &str = "PFLEX_ATTACH_ROOT";
/// The default timeout of Attach and Detach, which may load a kernel module, wait for udev or flush the page cache.
const DEFAULT_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// This host's attach service, which need not be running.
pub(crate) struct AttachService {
    paths: Paths,
    /// Limits the start of the service, and List.
    timeout: Duration,
    /// Limits Attach and Detach.
    change_timeout: Duration,
}

/// How a command has started the service.
enum Launch {
    Systemd,
    Child { child: Child, log_start: u64 },
}

impl AttachService {
    /// `timeout`, if given, limits every wait for the service.
    pub(crate) fn new(timeout: Option<Duration>) -> Self {
        let change_timeout = timeout.unwrap_or(DEFAULT_CHANGE_TIMEOUT);
        Self { paths: Paths::from_env(), timeout: timeout.unwrap_or(DEFAULT_TIMEOUT), change_timeout }
    }

    /// Whether systemd runs the service on this host.
    pub(crate) fn has_unit(&self) -> bool {
        !self.paths.is_private() && Path::new("/run/systemd/system").exists() && systemctl(&["cat", UNIT]).is_ok()
    }

    /// Lists this host's attachments. Starts the service only if it has recorded some.
    pub(crate) async fn list(&self, what: &str) -> Result<Vec<Attachment>, Failure> {
        let list = async |mut client: SdcAttachmentsClient<Channel>| client.list(ListAttachmentsRequest {}).await;
        let reply = self.call(what, self.timeout, self.paths.has_attachments(), list).await?;
        Ok(reply.unwrap_or_default().attachments)
    }

    pub(crate) async fn attach(&self, what: &str, request: &AttachRequest) -> Result<Attachment, Failure> {
        let attach = async |mut client: SdcAttachmentsClient<Channel>| client.attach(request.clone()).await;
        let reply = self.call(what, self.change_timeout, true, attach).await.map_err(may_complete)?;
        Ok(reply.expect("a call that may start the service returns its reply"))
    }

    /// Detaches a volume. Starts the service only if it has recorded attachments.
    pub(crate) async fn detach(&self, what: &str, request: &DetachRequest) -> Result<DetachReply, Failure> {
        let detach = async |mut client: SdcAttachmentsClient<Channel>| client.detach(request.clone()).await;
        let reply = self.call(what, self.change_timeout, self.paths.has_attachments(), detach).await;
        Ok(reply.map_err(may_complete)?.unwrap_or_default())
    }

    /// Sends an idempotent request, and repeats it if the service exits meanwhile. Returns `None` if the service is not
    /// running and may not be started.
    async fn call<T>(
        &self,
        what: &str,
        reply_timeout: Duration,
        may_start: bool,
        send: impl AsyncFn(SdcAttachmentsClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<Option<T>, Failure> {
        let mut absent_since = None;
        let mut launch = None;
        loop {
            let attempt = async { io::Result::Ok(send(pflex_attach::connect(&self.paths).await?).await) };
            match tokio::time::timeout(reply_timeout, attempt).await {
                Ok(Ok(Ok(reply))) => return Ok(Some(reply.into_inner())),
                // Only a status that the transport made up has a source.
                Ok(Ok(Err(status))) if status.source().is_none() => return Err(refusal(what, status)),
                Ok(Ok(Err(_))) => {}
                Ok(Err(_)) if !may_start => return Ok(None),
                Ok(Err(_)) => launch = self.keep_starting(what, launch)?,
                Err(_) => return Err(self.no_answer(what, Exit::TimedOut, reply_timeout)),
            }
            if absent_since.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
                return Err(self.no_answer(what, Exit::Unreachable, self.timeout));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the service, or checks on the start that is in progress. `None` means that it must be started again.
    fn keep_starting(&self, what: &str, launch: Option<Launch>) -> Result<Option<Launch>, Failure> {
        let failed = |why: String| {
            Failure::new(Exit::Failed, format!("{what}: the attach service did not start: {why}"))
                .remedy(self.log_hint())
        };
        match launch {
            None if self.has_unit() => systemctl(&["start", UNIT]).map(|()| Some(Launch::Systemd)).map_err(failed),
            None => {
                self.spawn().map(Some).map_err(|error| Failure::io(format!("{what}: start the attach service"), error))
            }
            Some(Launch::Systemd) => Ok(Some(Launch::Systemd)),
            Some(Launch::Child { mut child, log_start }) => match child.try_wait() {
                Ok(None) | Err(_) => Ok(Some(Launch::Child { child, log_start })),
                // The child became idle, or lost to another instance, which may be starting or about to exit.
                Ok(Some(status)) if status.success() || status.code() == Some(Exit::Conflict as i32) => Ok(None),
                Ok(Some(status)) => Err(failed(
                    process::last_error_line(&self.paths.log_file(), log_start).unwrap_or(status.to_string()),
                )),
            },
        }
    }

    fn spawn(&self) -> io::Result<Launch> {
        self.paths.run_dir().parent().map_or(Ok(()), std::fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(0o700).create(self.paths.run_dir())?;
        let log = process::open_log(self.paths.log_file())?;
        let log_start = log.metadata()?.len();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["attachd", "--exit-when-idle", "--detach"]);
        // The service must neither report to the caller's systemd unit nor keep the caller's credentials.
        for variable in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "PFLEX_TOKEN"] {
            command.env_remove(variable);
        }
        if let Some(root) = std::env::var_os(ROOT_VARIABLE).filter(|root| !root.is_empty()) {
            command.env(ROOT_VARIABLE, std::path::absolute(root)?);
        }
        command.current_dir("/").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Launch::Child { child: command.spawn()?, log_start })
    }

    fn no_answer(&self, what: &str, exit: Exit, waited: Duration) -> Failure {
        Failure::new(exit, format!("{what}: the attach service did not answer within {}", format_duration(waited)))
            .remedy(self.log_hint())
    }

    fn log_hint(&self) -> String {
        match self.has_unit() {
            true => format!("see `journalctl -u {UNIT}`"),
            false => format!("its log is {}", self.paths.log_file().display()),
        }
    }
}

/// Restarts the service if volumes are attached and it was killed. Only root can; a failure is only a warning.
pub(crate) async fn restart_if_needed(timeout: Duration) {
    let service = AttachService::new(Some(timeout));
    if rustix::process::geteuid().is_root()
        && service.paths.has_attachments()
        && let Err(failure) = service.list("resume the attached volumes").await
    {
        eprintln!("warning: {failure}");
    }
}

pub(crate) fn systemctl(words: &[&str]) -> Result<(), String> {
    let output = Command::new("systemctl").arg("--quiet").args(words).output();
    let output = output.map_err(|error| format!("cannot run systemctl: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("systemctl failed: {}", stderr.trim())) }
}

/// A timeout does not cancel a request that the service has received.
fn may_complete(failure: Failure) -> Failure {
    let has_timed_out = failure.exit() == Exit::TimedOut;
    failure.add_remedy(has_timed_out.then(|| "the step may still complete, see `pflex volume attachments`".to_owned()))
}

/// Converts the service's error. Its message has the remedy; that of [`Failure::status`] would be about the MDMs.
fn refusal(what: &str, status: Status) -> Failure {
    let exit = match status.code() {
        Code::InvalidArgument => Exit::Usage,
        Code::NotFound => Exit::NotFound,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted | Code::ResourceExhausted => Exit::Conflict,
        Code::PermissionDenied | Code::Unauthenticated => Exit::NotAllowed,
        Code::Unavailable => Exit::Unreachable,
        Code::DeadlineExceeded => Exit::TimedOut,
        _ => Exit::Failed,
    };
    let why = if status.message().is_empty() { status.code().description() } else { status.message() };
    Failure::new(exit, format!("{what}: {why}")).cause(status)
}
