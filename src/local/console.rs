//! The console of a local cluster: started last, because nothing else needs it, and never a reason for `up` to fail.

use std::time::{Duration, Instant};

use pflex_admin::mdm_read;
use pflex_proto::pb::CreateLoginCodeRequest;
use tokio::{net::TcpStream, time::sleep};

use super::{
    child_processes::{self, Children},
    cluster_file::ClusterFile,
    configs,
    layout::Layout,
    port_check,
};
use crate::{
    base::error::{Exit, Failure},
    connection::session::{Freshness, Session},
};

/// Startup timeout of the web console, which only opens a small database and a port.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the console if needed and returns its URL with a one-time login code. On failure, warns on stderr and returns
/// `None`.
pub(super) async fn start(
    layout: &Layout,
    cluster_file: &ClusterFile,
    children: &mut Children,
    session: &Session,
) -> Option<String> {
    match wait_until_serving(layout, cluster_file, children).await {
        Ok(address) => Some(with_login_code(address, session).await),
        Err(failure) => {
            eprintln!("warning: the cluster is running without its console: {failure}");
            None
        }
    }
}

async fn wait_until_serving(
    layout: &Layout,
    cluster_file: &ClusterFile,
    children: &mut Children,
) -> Result<String, Failure> {
    let process = layout.console();
    let endpoint = layout.port(process, "console");
    if child_processes::find(layout, process)?.is_none() {
        port_check::check_free(process, "console", &endpoint)?;
        if !layout.config_file(process).exists() {
            configs::write(layout, cluster_file, process)?;
        }
        children.start(layout, process, cluster_file)?;
    }
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    while TcpStream::connect(endpoint.to_string()).await.is_err() {
        children.check(layout)?;
        if Instant::now() > deadline {
            return Err(Failure::new(Exit::TimedOut, format!("the console is not serving at {endpoint}")));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(format!("http://{endpoint}/"))
}

/// Appends a one-time login code to the URL. If the cluster issues none, the console's login page explains how to log
/// in.
async fn with_login_code(address: String, session: &Session) -> String {
    let request = CreateLoginCodeRequest {};
    match mdm_read!(
        session,
        "create a login code for the console",
        Freshness::Linearizable,
        Users.create_login_code(request)
    ) {
        Ok(reply) => format!("{address}login?code={}", reply.code),
        Err(_) => address,
    }
}
