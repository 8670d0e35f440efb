//! One pairing with another cluster: dialing its workers, the exchange of `Hello`, and the periodic check of the link.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_common::{
    display::format_duration,
    net::{Dial as _, Endpoint},
};
use pflex_proto::pb::PeerAssignment;
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use super::{
    error::Error,
    link::{
        connection::Connection,
        frame,
        message::{Hello, Message, Show},
        tls,
    },
    mdm::Mdm,
    primary::TransferSlots,
    standby::Receivers,
};
use crate::{context::Context, status::Subject};

/// Covers TLS, `Hello` and the other side's call to its MDMs.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because the next address is tried only afterwards.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Peer {
    pub(super) context: Context,
    pub(super) mdm: Mdm,
    pub(super) assignment: watch::Sender<Arc<PeerAssignment>>,
    /// Cancelled when the peer is removed or paired again, which closes its connections.
    pub(super) ended: CancellationToken,
    pub(super) slots: TransferSlots,
    pub(super) receivers: Receivers,
    /// By UUID, the bytes changed on this side of each split brain that this worker drives.
    changed_bytes: Mutex<HashMap<Vec<u8>, u64>>,
}

impl Peer {
    pub(super) fn new(context: &Context, assignment: PeerAssignment) -> Self {
        Self {
            context: context.clone(),
            mdm: Mdm { client: context.mdm.clone(), sdc_id: context.sdc.0, peer_id: assignment.id },
            assignment: watch::Sender::new(Arc::new(assignment)),
            ended: CancellationToken::new(),
            slots: TransferSlots::default(),
            receivers: Receivers::default(),
            changed_bytes: Mutex::default(),
        }
    }

    pub(super) fn assignment(&self) -> Arc<PeerAssignment> {
        Arc::clone(&self.assignment.borrow())
    }

    pub(super) fn changed_bytes(&self) -> MutexGuard<'_, HashMap<Vec<u8>, u64>> {
        self.changed_bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects to the first of the peer's workers that answers, starting at the index `next`, which is left at the
    /// following one. So a caller that reconnects after a failure tries another worker first.
    pub(super) async fn dial(&self, next: &mut usize) -> Result<Connection, Error> {
        let assignment = self.assignment();
        let addresses = &assignment.peer_addresses;
        let mut failures = Vec::new();
        for _ in addresses {
            let address = &addresses[*next % addresses.len()];
            *next = next.wrapping_add(1);
            match self.dial_address(address, &assignment).await {
                Ok(connection) => return Ok(connection),
                Err(error @ Error::Mdm(_)) => return Err(error),
                Err(error) => failures.push(format!("cannot connect to {address}: {error}")),
            }
        }
        // The same outage must give the same text, whichever address came first.
        failures.sort();
        Err(Error::Link(if failures.is_empty() {
            "the peer is not paired yet".to_owned()
        } else {
            failures.join("; ")
        }))
    }

    /// Authenticates the `Hello` of a client with this certificate, and returns the reply.
    pub(super) async fn answer_hello(&self, fingerprint: &[u8], hello: Hello) -> Result<Message, Error> {
        self.confirm(fingerprint, hello).await?;
        Ok(Message::Hello(Hello { secret: Vec::new(), ..self.hello() }))
    }

    /// Checks the link every few seconds and reports the result, or else the problem of this worker's listener.
    pub(super) async fn check_forever(&self, listen_problem: impl Fn() -> Option<String>) {
        let mut changes = self.assignment.subscribe();
        let mut connection = None;
        let mut next = 0;
        let mut status = None;
        let mut logged = None;
        loop {
            let assignment = Arc::clone(&changes.borrow_and_update());
            let is_invited = assignment.peer_fingerprint.is_empty();
            let failure = if is_invited { None } else { self.check(&mut connection, &mut next).await.err() };
            let problem = listen_problem().or(failure.map(|error| error.to_string()));
            if is_invited && problem.is_none() {
                // A status without a problem would say that the peer was reached.
                status = None;
            } else {
                let status = status.get_or_insert_with(|| self.context.status.register(Subject::Peer(assignment.id)));
                status.set_problem(problem.clone().unwrap_or_default());
                status.set_without_primary(without_primary(&mut connection, &assignment.idle_standbys).await);
                if logged.as_ref() != Some(&problem) {
                    match &problem {
                        Some(problem) => tracing::warn!(peer = assignment.name, "the link to a peer fails: {problem}"),
                        None => tracing::info!(peer = assignment.name, "connected to a peer"),
                    }
                    logged = Some(problem);
                }
            }
            let pause = if connection.is_some() { CHECK_INTERVAL } else { RECHECK_INTERVAL };
            drop(timeout(pause, changes.changed()).await);
        }
    }

    /// Repeats `Hello`, which also carries changed addresses. If the connection fails, another worker may still answer.
    async fn check(&self, connection: &mut Option<Connection>, next: &mut usize) -> Result<(), Error> {
        if let Some(mut open) = connection.take() {
            let reply = within(HANDSHAKE_TIMEOUT, open.call(Message::Hello(self.hello()))).await;
            match reply {
                Ok(reply) => {
                    self.accept_reply(reply).await?;
                    *connection = Some(open);
                    return Ok(());
                }
                Err(error) if self.assignment().peer_addresses.len() == 1 => return Err(error),
                Err(_) => {}
            }
        }
        *connection = Some(self.dial(next).await?);
        Ok(())
    }

    async fn dial_address(&self, address: &str, assignment: &PeerAssignment) -> Result<Connection, Error> {
        let endpoint = address.parse::<Endpoint>().map_err(|error| Error::Other(error.to_string()))?;
        let connecting = async { endpoint.connect().await.map_err(|error| Error::link(&error)) };
        let stream = within(CONNECT_TIMEOUT, connecting).await?;
        // A failure to set `TCP_NODELAY` only costs latency.
        drop(stream.set_nodelay(true));
        let handshake = async {
            let mut stream = tls::connect(stream, assignment).await?;
            frame::write(&mut stream, Message::Hello(self.hello())).await?;
            Ok((frame::read(&mut stream, frame::MAX_HELLO_FRAME).await?, stream))
        };
        let (reply, stream) = within(HANDSHAKE_TIMEOUT, handshake).await?;
        let connection = Connection::new(stream);
        self.accept_reply(reply).await?;
        Ok(connection)
    }

    async fn accept_reply(&self, reply: Message) -> Result<(), Error> {
        let Message::Hello(hello) = reply else { return Err(reply.unexpected("Hello")) };
        self.confirm(&self.assignment().peer_fingerprint, hello).await
    }

    async fn confirm(&self, fingerprint: &[u8], hello: Hello) -> Result<(), Error> {
        // First, so that an incompatible peer does not use up the token.
        hello.check_version()?;
        Ok(self.mdm.confirm_peer(fingerprint, hello).await?)
    }

    fn hello(&self) -> Hello {
        Hello::new(&self.assignment(), self.context.assignments.borrow().cluster_id.clone())
    }
}

/// Asks the peer about these standbys, and returns those for which it is not the primary. A failure closes the
/// connection, and the next check of the link reports it.
async fn without_primary(connection: &mut Option<Connection>, standbys: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    for uuid in standbys {
        let Some(open) = connection else { break };
        match within(HANDSHAKE_TIMEOUT, open.call(Show::message(uuid.clone(), false))).await {
            // A standby that is switching over is about to make this side the primary.
            Ok(Message::Side(side)) => found.extend((!side.is_primary && !side.switching_over).then(|| uuid.clone())),
            Ok(_) | Err(_) => *connection = None,
        }
    }
    found
}

/// Limits the time of an exchange with the peer.
pub(super) async fn within<T>(limit: Duration, exchange: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let silent = |_| Err(Error::Link(format!("no answer from the peer for {}", format_duration(limit))));
    timeout(limit, exchange).await.unwrap_or_else(silent)
}
