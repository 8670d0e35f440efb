//! Checks whether a port is free, and which process holds it. `up` checks before it starts anything, so that a port
//! conflict leaves nothing half-started; the daemon's own bind is authoritative.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    thread,
    time::{Duration, Instant},
};

use pflex_common::net::Endpoint;

use super::layout::Process;
use crate::{
    base::error::{Exit, Failure},
    host::ports::owner,
};

/// How long the kernel may take to release the ports of a killed process.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Fails if a port that a local cluster's daemon needs is in use, naming the process that holds it if known.
pub(super) fn check_free(process: Process, plane: &str, endpoint: &Endpoint) -> Result<(), Failure> {
    let what = || format!("{process}: {plane} port {endpoint}");
    let address: SocketAddr = endpoint
        .to_string()
        .parse()
        .map_err(|_| Failure::new(Exit::Usage, format!("{} is not a valid address", what())))?;
    match bind(address) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let owner = owner(address.port()).map_or(String::new(), |owner| format!(" by {owner}"));
            Err(Failure::new(Exit::Conflict, format!("{} is taken{owner}", what()))
                .remedy("stop that process, or choose other ports, such as with --port-offset 10000"))
        }
        Err(error) => Err(Failure::io(format!("{} cannot be used", what()), error)),
    }
}

/// Binds, retrying while the port has no visible owner: a just-killed process holds its ports briefly.
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address) {
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse
                    && owner(address.port()).is_none()
                    && started.elapsed() < RELEASE_TIMEOUT =>
            {
                thread::sleep(RELEASE_POLL_INTERVAL);
            }
            bound => return bound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::layout::{DirectoryNumbering, Kind, Layout};

    #[test]
    fn a_taken_port_names_the_process_that_has_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        let process = Layout::new("/d".into(), 0, DirectoryNumbering::FromOne).process(Kind::Sds, 1);
        let failure = check_free(process, "data", &endpoint).unwrap_err();
        assert_eq!(failure.exit(), Exit::Conflict);
        let line = failure.to_string();
        assert!(line.starts_with(&format!("sds1: data port {endpoint} is taken by ")), "{line}");
        assert!(line.contains(&format!("(pid {})", std::process::id())), "{line}");
        drop(listener);
        check_free(process, "data", &endpoint).unwrap();
    }
}
