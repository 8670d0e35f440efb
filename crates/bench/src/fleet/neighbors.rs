//! What the played processes do for one real server: they are its replicas, probe it, and exchange attestations with
//! it.
//!
//! All played servers share one data port and one control port. Their replicas are empty, and take no writes.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use futures::future::join_all;
use pflex_common::{
    frame_io::{FrameQueue, FrameReader},
    links::{Prober, Target},
    map::SdsInfo,
    net::{Dial as _, TlsContext, data_connection::accept_data, incoming},
};
use pflex_links::{Candidate, LinkEnd};
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    data::{Hello, HelloReply, Progress},
    frame::FrameKind,
    ids::{Epoch, Incarnation, Member, PgId},
    pb::{
        AttestRequest, Attestation,
        witness_client::WitnessClient,
        witness_server::{Witness, WitnessServer},
    },
};
use tokio::net::{TcpListener, TcpStream};
use tonic::{Request, Response, Status};

use super::{
    Fleet,
    component::{PROBED_SERVERS, paced},
};

/// The tags of the replication messages with which a primary begins an epoch, and of their replies.
const COLLECT: u8 = 6;
const VERSION_LIST: u8 = 8;
const OPEN: u8 = 13;
const OPENED: u8 = 14;

/// Serves both ports. The leader also probes the control port when a heartbeat stream breaks, and would take a refused
/// connection for a server's exit (safety rule S8).
pub(super) async fn serve(fleet: Arc<Fleet>, data: TcpListener, control: TcpListener) {
    let witness = tonic::transport::Server::builder().add_service(WitnessServer::new(Attester(Arc::clone(&fleet))));
    let replicas = async {
        while let Ok((stream, _)) = data.accept().await {
            // Most connections are probes, and end at once.
            tokio::spawn(answer(stream, Incarnation(fleet.incarnation)));
        }
    };
    tokio::select! {
        _ = witness.serve_with_incoming(incoming(control, &TlsContext::plaintext())) => {}
        () = replicas => {}
    }
}

struct Attester(Arc<Fleet>);

#[tonic::async_trait]
impl Witness for Attester {
    async fn attest(&self, _: Request<AttestRequest>) -> Result<Response<Attestation>, Status> {
        Ok(Response::new(*self.0.attestation.borrow()))
    }
}

async fn answer(stream: TcpStream, incarnation: Incarnation) -> anyhow::Result<()> {
    let mut reader = FrameReader::new(accept_data(stream, &TlsContext::plaintext()).await?);
    let mut queue = FrameQueue::default();
    while let Some(frame) = reader.next().await? {
        match frame.header.kind {
            FrameKind::Hello => {
                let reply = HelloReply { version: frame.message::<Hello>()?.newest, incarnation };
                queue.push(FrameKind::HelloReply, frame.header.request_id, &reply, Default::default());
            }
            FrameKind::Progress => {
                let reply = Progress { sent_at: 0, finished: frame.message::<Progress>()?.sent_at, is_working: true };
                if reply.finished != 0 {
                    queue.push(FrameKind::Progress, 0, &reply, Default::default());
                }
            }
            FrameKind::Replication => {
                let request: Reconciliation = Reader::new(&frame.body).get()?;
                if let Some(reply) = request.reply() {
                    queue.push(FrameKind::Replication, 0, &reply, Default::default());
                }
            }
            _ => {}
        }
        queue.send_all(reader.stream_mut()).await?;
    }
    Ok(())
}

/// The beginning of a replication message.
#[derive(Clone, Copy)]
struct Reconciliation {
    from: Member,
    to: Member,
    pg: PgId,
    epoch: Epoch,
    tag: u8,
    round: u64,
}

impl Reconciliation {
    const fn reply(self) -> Option<Self> {
        let tag = match self.tag {
            COLLECT => VERSION_LIST,
            OPEN => OPENED,
            _ => return None,
        };
        Some(Self { from: self.to, to: self.from, tag, ..self })
    }
}

impl Wire for Reconciliation {
    fn encode(&self, out: &mut Vec<u8>) {
        self.from.encode(out);
        self.to.encode(out);
        self.pg.encode(out);
        self.epoch.encode(out);
        self.tag.encode(out);
        self.round.encode(out);
        if self.tag == VERSION_LIST {
            // The highest sequence, the watermark, no further page, and no chunk.
            out.extend([0; 8 + 8 + 1 + 4]);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            from: reader.get()?,
            to: reader.get()?,
            pg: reader.get()?,
            epoch: reader.get()?,
            tag: reader.get()?,
            round: reader.get().unwrap_or_default(),
        })
    }
}

/// Probes the real server, as those servers and clients of its pool do whose turn it is.
pub(super) async fn probe(fleet: Arc<Fleet>, real: Arc<SdsInfo>) -> anyhow::Result<()> {
    let servers = fleet.args.sds / fleet.args.pools + 1;
    let clients = fleet.args.sdc / fleet.args.pools * PROBED_SERVERS.min(servers) / servers;
    let target = Target {
        candidate: Candidate { peer: LinkEnd::Server(real.id), life: 0, is_down: false, is_local: false },
        name: real.name.clone(),
        address: real.data.clone().context("the real server has no data port")?,
    };
    let run = async |delay, sharing| {
        tokio::time::sleep(Duration::from_millis(delay)).await;
        let prober = Prober::new(TlsContext::plaintext().networks());
        prober.set_targets(vec![target.clone()]);
        prober.share_with(sharing);
        prober.run().await;
    };
    let of_servers = (0..PROBED_SERVERS.min(servers - 1)).map(|_| 1);
    let of_clients = (0..clients).map(|_| clients * fleet.args.pools);
    join_all((0..).step_by(10).zip(of_servers.chain(of_clients)).map(|(delay, sharing)| run(delay, sharing))).await;
    Ok(())
}

/// Asks the real server for attestations, as each played server does without a leader.
pub(super) async fn ask_for_attestations(fleet: Arc<Fleet>, real: Arc<SdsInfo>) -> anyhow::Result<()> {
    let control = real.control.as_ref().context("the real server has no control port")?;
    let request = AttestRequest { cluster_id: fleet.map().cluster.as_bytes().to_vec(), sds_id: real.id.0 };
    let ask = async |number| {
        tokio::time::sleep(Duration::from_secs(1) * number / fleet.args.sds).await;
        let mut witness = WitnessClient::new(control.channel(&TlsContext::plaintext()));
        let mut tick = paced(Duration::from_secs(1));
        loop {
            tick.tick().await;
            if let Err(error) = witness.attest(request.clone()).await {
                fleet.counts.record_failure(&real.name, "an attestation", &error);
            }
        }
    };
    join_all((0..fleet.args.sds).map(ask)).await;
    Ok(())
}
