//! Creating, changing and deleting replications.

use pflex_base::display::format_ms;
use pflex_proto::ids::VolumeId;
use ring::digest;

use super::{refusal, refuse};
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, done, validate},
        feature,
        limits::{MAX_REPLICATED_VOLUMES, MAX_REPLICATIONS, MAX_RPO_MS, MIN_RPO_MS},
        model::{Replication, ReplicationMember},
    },
};

impl feature::Replications {
    pub(super) fn create_replication(&mut self, context: Context, create: &proto::CreateReplication) -> Effect {
        let name = self.new_replication_name(&create.name)?;
        let peer = match (create.peer.as_str(), self.peers.clusters().values().next()) {
            ("", Some(only)) if self.peers.clusters().len() == 1 => only,
            ("", Some(_)) => return Err(validate::invalid(format!("replication {name}"), "name its peer with --peer")),
            ("", None) => {
                return Err(refusal("replication", &name, "this cluster has no peer; see `pflex peer invite`"));
            }
            (peer, _) => self.peer_by_name(peer).ok_or_else(|| validate::not_found("peer", peer))?,
        };
        let mut replication = Replication {
            id: context.revision.get(),
            uuid: self.unique_bytes(context, 0).to_vec(),
            peer_id: peer.id,
            rpo_ms: checked_rpo(&name, create.rpo_ms)?,
            bandwidth_limit: create.bandwidth_limit,
            name,
            ..Replication::default()
        };
        self.add_members(context, &mut replication, &create.volumes)?;
        self.put(replication);
        done(context.revision.get())
    }

    pub(super) fn new_replication_name(&self, name: &str) -> Result<String, CommandRejection> {
        let name = validate::name("replication", name)?;
        if self.replication_by_name(&name).is_some() {
            return Err(validate::exists("replication", &name));
        }
        if self.replications.len() >= MAX_REPLICATIONS {
            return Err(validate::limit(format!("replication {name}"), MAX_REPLICATIONS, "replications"));
        }
        Ok(name)
    }

    pub(super) fn change_replication(&mut self, context: Context, change: &proto::ChangeReplication) -> Effect {
        let mut replication = self.named_replication(&change.name)?;
        if replication.is_standby {
            return Err(refuse(&replication, "this side is the standby; change it on the primary"));
        }
        if replication.switching_over && !(change.add.is_empty() && change.remove.is_empty()) {
            return Err(refuse(&replication, "its volumes cannot change while it is switching over"));
        }
        for name in &change.remove {
            let volume = self.volume_by_name(&self.resolve(pflex_proto::pb::EntityKind::Volume, name));
            let member = replication.members.iter().position(|it| Some(it.volume_id) == volume.map(|it| it.id.get()));
            let missing = || {
                CommandRejection::new(
                    ErrorCode::NotFound,
                    format!("replication {}", change.name),
                    format!("it has no volume {name}"),
                )
            };
            replication.members.remove(member.ok_or_else(missing)?);
        }
        if let Some(name) = change.add.iter().map(|new| &new.volume).find(|name| change.remove.contains(name)) {
            return Err(validate::invalid(format!("volume {name}"), "it cannot be both added and removed"));
        }
        self.add_members(context, &mut replication, &change.add)?;
        replication.rpo_ms = checked_rpo(&change.name, change.rpo_ms.unwrap_or(replication.rpo_ms))?;
        replication.bandwidth_limit = change.bandwidth_limit.unwrap_or(replication.bandwidth_limit);
        replication.paused = change.paused.unwrap_or(replication.paused);
        replication.is_restored = false;
        let id = replication.id;
        self.put(replication);
        done(id)
    }

    fn add_members(
        &self,
        context: Context,
        replication: &mut Replication,
        added: &[proto::NewMember],
    ) -> Result<(), CommandRejection> {
        let object = format!("replication {}", replication.name);
        if replication.members.len() + added.len() > MAX_REPLICATED_VOLUMES {
            return Err(validate::limit(object, MAX_REPLICATED_VOLUMES, "volumes of one replication"));
        }
        for new in added {
            let volume = self.named_volume(&self.resolve(pflex_proto::pb::EntityKind::Volume, &new.volume))?;
            if let Some(other) = self.replication_of(volume.id) {
                let what = format!("it already belongs to replication {}", other.name);
                return Err(CommandRejection::new(ErrorCode::InUse, format!("volume {}", volume.name), what));
            }
            if volume.frozen || volume.snapshot_of.is_some() || volume.name.contains('@') {
                return Err(refusal(
                    "volume",
                    &volume.name,
                    "a snapshot cannot be replicated; replicate its volume or a clone",
                ));
            }
            let peer_name =
                validate::name("volume", if new.peer_name.is_empty() { &volume.name } else { &new.peer_name })?;
            if replication.members.iter().any(|it| it.volume_id == volume.id.get() || it.peer_name == peer_name) {
                return Err(validate::invalid(object, format!("volume {peer_name} is listed twice")));
            }
            let id = match self.has_attributes() {
                true => self.member_id(replication, volume.id),
                false => u128::from_be_bytes(self.unique_bytes(context, volume.id.get())) as u64,
            };
            replication.members.push(ReplicationMember {
                id,
                volume_id: volume.id.get(),
                peer_name,
                ..Default::default()
            });
        }
        if replication.members.is_empty() {
            return Err(validate::invalid(object, "it needs at least one volume"));
        }
        Ok(())
    }

    pub(super) fn delete_replication(&mut self, name: &str) -> Effect {
        let mut replication = self.named_replication(name)?;
        if replication.is_standby {
            self.promote(&mut replication)?;
        }
        self.remove::<Replication>(replication.id);
        done(replication.id)
    }

    /// The operator's choice of a schedule replaces the peer's.
    pub(in crate::state::apply) fn forget_peer_schedule(&mut self, volume: VolumeId) {
        let Some(id) = self.replication_of(volume).map(|replication| replication.id) else { return };
        self.update::<Replication>(id, |it| {
            it.members
                .iter_mut()
                .filter(|member| member.volume_id == volume.get())
                .for_each(|member| member.backup_schedule.clear())
        });
    }

    /// The id of a member that this cluster adds. A restore of the MDMs derives it again.
    pub(super) fn member_id(&self, replication: &Replication, volume: VolumeId) -> u64 {
        let cluster = self.cluster().map(|cluster| cluster.id).unwrap_or_default();
        let hash = digest::digest(
            &digest::SHA256,
            &[&replication.uuid[..], cluster.as_bytes(), &volume.get().to_be_bytes()].concat(),
        );
        u64::from_be_bytes(std::array::from_fn(|at| hash.as_ref()[at]))
    }

    /// Derives an id that no other command in any cluster gets. A random one would make a retry a different command.
    fn unique_bytes(&self, context: Context, salt: u64) -> [u8; 16] {
        let mut hash = digest::Context::new(&digest::SHA256);
        self.cluster().iter().for_each(|cluster| hash.update(cluster.id.as_bytes()));
        [context.revision.get(), context.wall_time_ms, salt].iter().for_each(|part| hash.update(&part.to_be_bytes()));
        let hash = hash.finish();
        std::array::from_fn(|at| hash.as_ref()[at])
    }
}

pub(super) fn checked_rpo(name: &str, rpo_ms: u64) -> Result<u64, CommandRejection> {
    if (MIN_RPO_MS..=MAX_RPO_MS).contains(&rpo_ms) {
        return Ok(rpo_ms);
    }
    let min = format_ms(MIN_RPO_MS);
    let max = format_ms(MAX_RPO_MS);
    let got = format_ms(rpo_ms);
    Err(validate::invalid(
        format!("replication {name}"),
        format!("the recovery point objective must be {min} to {max}, got {got}"),
    ))
}
