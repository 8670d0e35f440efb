//! Sets up a queue: the transport's initialisation, the Connect command and the authentication.

use std::{borrow::Cow, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use pflex_proto::{
    ids::ClusterId,
    nvme::{DISCOVERY_NQN, system_nqn},
    pb::{GatewayHost, HostSecrets},
};
use tracing::debug;

use super::{Error, Wire};
use crate::nvme::{
    Target,
    controller::Controller,
    protocol::{
        MAX_IN_CAPSULE, MAX_IO_QUEUES, QUEUE_ENTRIES,
        chap::{Exchange, Failure},
        command::{Command, Connect, Fabrics, Status},
        pdu::{Data, Pdu, Violation},
    },
};

/// The flag in the result of Connect by which a controller demands authentication.
const AUTHENTICATE: u64 = 1 << 17;
/// Dword 10 of the authentication commands: the security protocol and its two parameters.
const SECURITY_PROTOCOL: u32 = 0xe901_0100;
/// The keep-alive timeout of a discovery controller whose host names none.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Connected {
    pub(super) controller: Arc<Controller>,
    pub(super) subsystem_nqn: String,
    pub(super) is_discovery: bool,
    /// Zero: no timeout.
    pub(super) keep_alive: Duration,
}

/// The status and result of a refused Connect, and the reason for the log.
type Refusal = (Status, u32, Cow<'static, str>);

pub(super) async fn run(target: &Target, wire: &mut Wire, peer: IpAddr) -> Result<Connected, Error> {
    let Pdu::Initialize(framing) = wire.next_pdu(None).await? else { return Err(Violation::Sequence.into()) };
    wire.framing = framing;
    framing.put_initialized(&mut wire.output);

    let (command, data) = expect(wire, Fabrics::Connect, Status::SEQUENCE_ERROR).await?;
    let mut refuse = |nqn: &str, (status, result, why): Refusal| {
        wire.complete(command.id(), status, result.into());
        Error::Refused(nqn.to_owned(), why)
    };
    let connect =
        Connect::parse(&command, &data).map_err(|status| refuse("", (status, 0, "malformed command".into())))?;
    let controller = admit(target, &connect, peer).map_err(|refusal| refuse(&connect.host_nqn, refusal))?;
    let host = controller.host();
    let is_discovery = connect.subsystem_nqn == DISCOVERY_NQN;
    let secrets = match &host.secrets {
        _ if is_discovery || !host.requires_authentication => None,
        None => {
            return Err(refuse(
                &host.nqn,
                (Status::INVALID_HOST, 0, "its secrets are lost; see `pflex host list`".into()),
            ));
        }
        Some(secrets) => Some(secrets),
    };
    wire.queue = connect.queue;
    wire.entries = connect.entries;
    wire.head = connect.has_flow_control.then_some(1);
    wire.complete(command.id(), Status::SUCCESS, u64::from(controller.id) | secrets.map_or(0, |_| AUTHENTICATE));
    if let Some(secrets) = secrets {
        authenticate(wire, &connect, secrets).await?;
    }
    // Only now, so that a queue cannot be taken without the secret.
    if connect.queue > 0 && !controller.add_queue(connect.queue) {
        return Err(Error::Refused(connect.host_nqn, "it connected a queue twice".into()));
    }
    debug!(host = host.nqn, connect.queue, connect.has_flow_control, "an NVMe queue has connected");
    let keep_alive = match connect.keep_alive_ms {
        0 if is_discovery => DISCOVERY_TIMEOUT,
        ms => Duration::from_millis(ms.into()),
    };
    Ok(Connected { controller, subsystem_nqn: connect.subsystem_nqn, is_discovery, keep_alive })
}

fn admit(target: &Target, connect: &Connect, peer: IpAddr) -> Result<Arc<Controller>, Refusal> {
    let invalid = |parameter, why: &'static str| (Status::INVALID_CONNECT_PARAMETER, parameter, why.into());
    let is_discovery = connect.subsystem_nqn == DISCOVERY_NQN;
    if !(2..=QUEUE_ENTRIES).contains(&connect.entries) {
        return Err(invalid(Connect::ENTRIES, "invalid queue size"));
    }
    if connect.queue > if is_discovery { 0 } else { MAX_IO_QUEUES } {
        return Err(invalid(Connect::QUEUE, "invalid queue id"));
    }
    // Linux would shrink a device to the outdated size that a new path reports.
    if connect.queue == 0 && !is_discovery && !target.is_up_to_date() {
        return Err((Status::INVALID_HOST, 0, "this gateway has no contact with the MDMs".into()));
    }
    let controller = match (connect.queue, connect.controller) {
        (0, u16::MAX) => target.new_controller(&connect.host_nqn).ok_or((
            Status::INVALID_HOST,
            0,
            "no host has this NQN; add it with `pflex host create`".into(),
        ))?,
        (0, _) => return Err(invalid(Connect::CONTROLLER, "controllers are dynamic")),
        (_, id) => target.find_controller(&connect.host_nqn, id).filter(|it| !it.io_ended.is_cancelled()).ok_or((
            Status::UNKNOWN_CONTROLLER,
            Connect::CONTROLLER,
            "no such controller".into(),
        ))?,
    };
    check_host(target.clients.cluster(), &controller.host(), &connect.subsystem_nqn, peer)
        .inspect_err(|(.., why)| target.note_refusal(&connect.host_nqn, why))?;
    if connect.queue > 0 && (!controller.is_enabled() || controller.has_queue(connect.queue)) {
        return Err((Status::SEQUENCE_ERROR, 0, "its controller is disabled, or already has this queue".into()));
    }
    Ok(controller)
}

/// The status for a wrong address lets Linux keep the path, which returns once the host's networks are corrected.
fn check_host(cluster: ClusterId, host: &GatewayHost, subsystem_nqn: &str, peer: IpAddr) -> Result<(), Refusal> {
    if !host.admits(peer) {
        return Err((Status::INVALID_HOST, 0, format!("the address {peer} is outside its networks").into()));
    }
    if subsystem_nqn == DISCOVERY_NQN || subsystem_nqn == host.identifiers().subsystem_nqn(cluster, host.id) {
        return Ok(());
    }
    let why = match subsystem_nqn == system_nqn(cluster) {
        true => "it asked for the PowerFlex API's subsystem; remove it, and create it with `--identifiers powerflex`",
        false => "it asked for a subsystem that is not its own",
    };
    Err((Status::INVALID_CONNECT_PARAMETER, Connect::SUBSYSTEM_NQN, why.into()))
}

async fn authenticate(wire: &mut Wire, connect: &Connect, secrets: &HostSecrets) -> Result<(), Error> {
    let mut exchange = Exchange {
        secrets,
        host_nqn: &connect.host_nqn,
        subsystem_nqn: &connect.subsystem_nqn,
        challenge: rand::random(),
        sequence: rand::random_range(1..=u32::MAX),
        transaction: 0,
    };
    let challenge = exchange.challenge(&receive(wire).await?).map(|challenge| (challenge, ()));
    answer(wire, &exchange, challenge).await?;
    let verified = exchange.verify(&receive(wire).await?);
    if answer(wire, &exchange, verified).await? {
        let confirmed = exchange.confirm(&receive(wire).await?);
        confirmed
            .map_err(|_| Error::Refused(connect.host_nqn.clone(), "it rejected the controller's secret".into()))?;
    }
    Ok(())
}

/// Returns the host's next authentication message.
async fn receive(wire: &mut Wire) -> Result<Bytes, Error> {
    loop {
        let (command, data) = expect(wire, Fabrics::AuthenticationSend, Status::AUTHENTICATION_REQUIRED).await?;
        let message = check_protocol(&command).and_then(|()| command.data_in_capsule(&data));
        wire.complete(command.id(), message.as_ref().err().copied().unwrap_or(Status::SUCCESS), 0);
        if let Ok(message) = message {
            return Ok(message);
        }
    }
}

/// Waits until the host fetches the next message, or the failure.
async fn answer<T>(wire: &mut Wire, exchange: &Exchange<'_>, step: Result<(Vec<u8>, T), Failure>) -> Result<T, Error> {
    let (mut message, outcome) = match step {
        Ok((message, value)) => (message, Ok(value)),
        Err(failure) => (exchange.failure_message(failure), Err(failure)),
    };
    loop {
        let (command, _) = expect(wire, Fabrics::AuthenticationReceive, Status::AUTHENTICATION_REQUIRED).await?;
        if check_protocol(&command).is_ok() && (1..=MAX_IN_CAPSULE).contains(&command.data_length()) {
            message.resize(command.data_length(), 0);
            wire.complete_with_data(&command, message);
            return outcome.map_err(|failure| Error::Authentication(exchange.host_nqn.to_owned(), failure));
        }
        wire.complete(command.id(), Status::INVALID_FIELD, 0);
    }
}

fn check_protocol(command: &Command) -> Result<(), Status> {
    if command.dword(10) & !0xff == SECURITY_PROTOCOL { Ok(()) } else { Err(Status::INVALID_FIELD) }
}

/// Returns the next command of one kind, and fails all others with `status`.
async fn expect(wire: &mut Wire, kind: Fabrics, status: Status) -> Result<(Command, Data), Error> {
    loop {
        let (command, data) = wire.next_command().await?;
        if command.fabrics() == Some(kind) {
            return Ok((command, data));
        }
        wire.complete(command.id(), status, 0);
    }
}
