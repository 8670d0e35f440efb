//! Peers: pairing, workers and removal.

use pflex_base::{endpoint::Endpoint, name::quoted};
use pflex_proto::ids::SdcId;

use super::refusal;
use crate::{
    command::{ErrorCode, proto},
    state::{
        Tracked,
        apply::{CommandRejection, Context, Effect, done, validate},
        feature,
        limits::{MAX_PEER_WORKERS, MAX_PEERS},
        model::{Peer, PeerKeys, PeerWorker, Replication},
        tracked_table::owned_tables,
    },
};

/// A DNS name and a port.
const MAX_ADDRESS_BYTES: usize = 260;

owned_tables! {
    Peers {
        clusters: Peer,
        keys: PeerKeys,
    }
}

impl Peers {
    pub(super) fn confirm(&mut self, confirm: &proto::ConfirmPeer) -> Effect {
        let is_current = |peer: &&Peer| {
            peer.pairing_id == confirm.pairing_id
                && (peer.fingerprint.is_empty() || peer.fingerprint == confirm.fingerprint)
        };
        let Some(peer) = self.clusters.get(confirm.peer_id).filter(is_current) else {
            return Err(refusal(
                "peer",
                &format!("#{}", confirm.peer_id),
                "it was removed or paired with another cluster",
            ));
        };
        check_addresses(&format!("peer {}", peer.name), &confirm.addresses)?;
        let proto::ConfirmPeer { peer_id, fingerprint, cluster_id, addresses, .. } = confirm.clone();
        self.clusters.put(Peer { fingerprint, cluster_id, addresses, is_paired: true, ..peer.clone() });
        self.keys.update(peer_id, |keys| keys.secret.clear());
        done(peer_id)
    }

    pub(super) fn remove(&mut self, name: &str, replications: &Tracked<Replication>) -> Effect {
        let id =
            self.clusters.values().find(|peer| peer.name == name).ok_or_else(|| validate::not_found("peer", name))?.id;
        if let Some(replication) = replications.values().find(|it| it.peer_id == id) {
            let what = format!("it has replication {}; delete that first", replication.name);
            return Err(CommandRejection::new(ErrorCode::InUse, format!("peer {name}"), what));
        }
        self.clusters.remove(id);
        self.keys.remove(id);
        done(id)
    }
}

impl feature::Replications {
    /// Creates a peer, pairs it again, or changes its settings. Its replications stay.
    pub(super) fn set_peer(&mut self, context: Context, set: &proto::SetPeer) -> Effect {
        let object = format!("peer {}", validate::name("peer", &set.name)?);
        let mut peer = match (self.peer_by_name(&set.name), &set.pairing) {
            (Some(peer), _) => peer.clone(),
            (None, None) => return Err(validate::not_found("peer", &set.name)),
            (None, Some(_)) if self.peers.clusters.len() >= MAX_PEERS => {
                return Err(validate::limit(object, MAX_PEERS, "peers"));
            }
            (None, Some(_)) => Peer { id: context.revision.get(), name: set.name.clone(), ..Peer::default() },
        };
        if !set.workers.is_empty() || peer.workers.is_empty() {
            peer.workers = self.peer_workers(&object, &set.workers)?;
        }
        if !set.pool.is_empty() || peer.pool_id == 0 {
            peer.pool_id = self.pool_or_only(&set.pool)?.id.get();
        }
        if let Some(pairing) = set.pairing.clone() {
            check_addresses(&object, &pairing.addresses)?;
            if let Some(other) = self
                .peers
                .clusters
                .values()
                .find(|it| it.pairing_id == pairing.pairing_id && (it.id != peer.id || it.is_paired))
            {
                return Err(refusal(
                    "peer",
                    &other.name,
                    "it has already used this token; create a new one on the other cluster",
                ));
            }
            let proto::Pairing {
                pairing_id,
                certificate,
                private_key,
                secret,
                valid_ms,
                fingerprint,
                cluster_id,
                addresses,
            } = pairing;
            let token_expires_ms = context.wall_time_ms.saturating_add(valid_ms);
            peer = Peer { pairing_id, fingerprint, cluster_id, addresses, token_expires_ms, is_paired: false, ..peer };
            self.peers_mut().0.keys.put(PeerKeys { peer_id: peer.id, certificate, private_key, secret });
        }
        // A client that is no longer a worker loses its access at once.
        let is_dropped = |worker: u32| !peer.has_worker(worker.into());
        let dropped = self.replications.values().filter(|it| it.peer_id == peer.id && is_dropped(it.worker));
        for id in dropped.map(|it| it.id).collect::<Vec<_>>() {
            self.update::<Replication>(id, |it| it.worker = 0);
        }
        let id = peer.id;
        self.peers_mut().0.clusters.put(peer);
        done(id)
    }

    /// Takes a client off all peers.
    pub(in crate::state::apply) fn dismiss_worker(&mut self, sdc: SdcId) {
        let (peers, _) = self.peers_mut();
        for id in peers.clusters.keys().collect::<Vec<_>>() {
            peers.clusters.update(id, |peer| peer.workers.retain(|worker| worker.sdc_id != sdc.get()));
        }
        let assigned: Vec<_> = self.replications.values().filter(|it| it.worker == sdc.get()).map(|it| it.id).collect();
        assigned.into_iter().for_each(|id| self.update::<Replication>(id, |it| it.worker = 0));
    }

    fn peer_workers(
        &self,
        object: &str,
        named: &[proto::NamedPeerWorker],
    ) -> Result<Vec<PeerWorker>, CommandRejection> {
        if named.len() > MAX_PEER_WORKERS {
            return Err(validate::limit(object, MAX_PEER_WORKERS, "workers of one peer"));
        }
        let mut workers: Vec<PeerWorker> = Vec::new();
        for proto::NamedPeerWorker { client, address } in named {
            let sdc_id = self.named_sdc(client)?.id.get();
            self.projects().check_may_serve_all(sdc_id.into())?;
            if workers.iter().any(|other| other.sdc_id == sdc_id) {
                return Err(validate::invalid(object, format!("client {client} is listed twice")));
            }
            if !address.is_empty() {
                check_addresses(object, std::slice::from_ref(address))?;
            }
            workers.push(PeerWorker { sdc_id, address: address.clone() });
        }
        if workers.is_empty() {
            let mut clients = self.nvme().all_client_daemons().filter(|sdc| sdc.project.is_empty());
            let (Some(only), None) = (clients.next(), clients.next()) else {
                let what = "name the clients that transfer its data with --worker; see `pflex sdc list`";
                return Err(validate::invalid(object, what));
            };
            workers.push(PeerWorker { sdc_id: only.id.get(), address: String::new() });
        }
        match workers.iter().find(|worker| self.address_of_worker(worker).is_none()) {
            None => Ok(workers),
            Some(worker) => {
                let name = self.sdcs.get(worker.sdc_id.into()).map_or("", |sdc| sdc.name.as_str());
                Err(validate::invalid(
                    object,
                    format!("client {name} has no known address; start it, or give {name}=HOST:PORT"),
                ))
            }
        }
    }
}

fn check_addresses(object: &str, addresses: &[String]) -> Result<(), CommandRejection> {
    if addresses.len() > MAX_PEER_WORKERS {
        return Err(validate::limit(object, MAX_PEER_WORKERS, "workers of one peer"));
    }
    let is_reachable = |address: &String| {
        address.len() <= MAX_ADDRESS_BYTES
            && address.parse::<Endpoint>().is_ok_and(|it| !it.is_wildcard() && it.port() != 0)
    };
    addresses.iter().find(|address| !is_reachable(address)).map_or(Ok(()), |address| {
        Err(validate::invalid(
            object,
            format!("{} is not an address that another cluster can reach; give HOST:PORT", quoted(address)),
        ))
    })
}
