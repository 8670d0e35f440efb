//! Volumes and their mappings.

mod flatten;
pub(super) mod key_rewrap;
mod rate_limits;
mod revocation;
mod settings;
pub(super) mod volume_move;

use pflex_base::display::size::format_size;
use pflex_proto::{
    ids::{ByteCount, LayerId, PoolId, VolumeEpoch, VolumeId, VtreeId},
    pb::EntityKind,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use self::rate_limits::{describe_bandwidth, describe_iops};
use super::{
    CommandRejection, Context, Effect, audit::AuditEvent, created, done, pg::split, topology::in_use, validate,
};
use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        feature,
        limits::{
            MAX_MAPPINGS_PER_VOLUME, MAX_VOLUME_BYTES, MAX_VOLUMES, MAX_WRAPPED_KEY_BYTES, OVERCOMMIT_RATIO,
            REVOKED_WITHIN_MS,
        },
        model::{Access, Mapping, Pool, Sdc, TokenMode, Volume, VolumeData},
    },
};

impl feature::Volumes {
    pub(super) fn create_volume(&mut self, context: Context, create: &proto::CreateVolume, project: &str) -> Effect {
        let name = validate::name("volume", &create.name)?;
        if let Some(volume) = self.volume_by_name(&name).filter(|_| create.if_not_exists) {
            return created(volume.id.get(), true);
        }
        let name = self.snapshots().new_volume_name(&name)?;
        let object = format!("volume {name}");
        let size = volume_size(&object, create.size_bytes)?;
        let token_mode = validate::token_mode(create.token_mode)?;
        if create.wrapped_key.len() > MAX_WRAPPED_KEY_BYTES {
            let what = format!(
                "its wrapped encryption key has {} bytes, and the maximum is {MAX_WRAPPED_KEY_BYTES}",
                create.wrapped_key.len()
            );
            return Err(validate::invalid(object, what));
        }
        let pool = self.projects().pool_for(&object, project, &create.pool)?;
        let pool_id = pool.id;
        if self.pgs_of(pool_id).next().is_none() {
            let what = self.causes().describe_unplaced(pool);
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.projects().check_quota(&object, project, size.get())?;
        self.check_overcommit(&object, pool, size, ByteCount(0))?;
        if self.volumes.len() >= MAX_VOLUMES {
            return Err(validate::limit(object, MAX_VOLUMES, "volumes"));
        }
        let id = self.add_empty_volume(context, name, pool_id, size, create.wrapped_key.clone());
        self.update::<Volume>(id, |volume| (volume.token_mode, volume.project) = (token_mode, project.to_owned()));
        created(id.get(), false)
    }

    /// Adds an empty, writable volume in a tree of its own.
    pub(super) fn add_empty_volume(
        &mut self,
        context: Context,
        name: String,
        pool: PoolId,
        size: ByteCount,
        wrapped_key: Vec<u8>,
    ) -> VolumeId {
        // From now on the pool may hold data, so its placement groups are never placed from scratch again.
        self.update::<Pool>(pool, |pool| pool.used = true);
        let id = self.counters().volume.next();
        let id = self.add_volume(Volume {
            id,
            name,
            pool,
            size,
            vtree: VtreeId(id.get()),
            layer: LayerId(0),
            head: LayerId(0),
            epoch: VolumeEpoch(1),
            token_mode: TokenMode::Lease,
            created_wall_ms: context.wall_time_ms,
            data: VolumeData::Presumed,
            wrapped_key,
            frozen: false,
            is_rewritten: false,
            snapshot_of: None,
            barrier: None,
            created_by_barrier: None,
            policy: None,
            tick: None,
            protected: None,
            project: String::new(),
        });
        self.erasure_mut().skip_base_layer(context, id);
        id
    }

    /// Adds a volume under the next id, which it returns.
    pub(super) fn add_volume(&mut self, volume: Volume) -> VolumeId {
        let id = self.allocate_id(|counters| {
            counters.volume = counters.volume.next();
            counters.volume
        });
        self.put(Volume { id, ..volume });
        id
    }

    /// Adds the snapshots or clones of a barrier, which has allocated their ids.
    pub(super) fn add_snapshots(&mut self, made: Vec<Volume>) {
        made.into_iter().for_each(|volume| self.put(volume));
    }

    pub(super) fn remove_snapshots(&mut self, ids: impl IntoIterator<Item = VolumeId>) {
        ids.into_iter().for_each(|id| drop(self.remove::<Volume>(id)));
    }

    pub(super) fn create_volume_event(create: &proto::CreateVolume) -> AuditEvent {
        let encrypted = if create.wrapped_key.is_empty() { "" } else { ", encrypted" };
        let what = format!("created with {}{encrypted}", format_size(create.size_bytes));
        AuditEvent::new("volume.create", format!("volume {}", create.name), what)
    }

    /// Checks that provisioning `size` bytes in place of `freed` bytes stays within the pool's over-commit limit.
    pub(super) fn check_overcommit(
        &self,
        object: &str,
        pool: &Pool,
        size: ByteCount,
        freed: ByteCount,
    ) -> Result<(), CommandRejection> {
        let usage = self.space_of(pool);
        let total = (usage.provisioned.get() - freed.get()).saturating_add(size.get());
        if total <= usage.limit().get() {
            return Ok(());
        }
        let redundancy = if pool.erasure.is_some() { "less the parity" } else { "divided by the copies" };
        let what = format!(
            "pool {} would have {} of volumes, above its over-commit limit of {} ({OVERCOMMIT_RATIO} times its disks, \
             {redundancy}); add devices or choose a smaller size",
            pool.name,
            format_size(total),
            format_size(usage.limit().get())
        );
        Err(CommandRejection::new(ErrorCode::NoCapacity, object, what))
    }

    /// Grows a volume. Shrinking needs a snapshot barrier instead (safety rule S16).
    pub(super) fn resize_volume(&mut self, resize: &proto::ResizeVolume) -> Effect {
        let volume = self.named_volume(&resize.name)?;
        let id = volume.id;
        let old = volume.size;
        let object = format!("volume {}", volume.name);
        let size = volume_size(&object, resize.size_bytes)?;
        if size < old {
            let what = format!(
                "its size is {}, and this command cannot shrink it to {}",
                format_size(old.get()),
                format_size(size.get())
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if size != old {
            self.replications().check_not_standby(volume)?;
            self.replications().check_can_change(volume)?;
        }
        if volume.frozen && size != old {
            let what = "it is a read-only snapshot and cannot be resized; clone it, or run `pflex snapshot \
                 make-writable` first";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.snapshots().check_no_open_barrier(volume)?;
        if let Some(pool) = self.pools.get(volume.pool).filter(|_| !volume.frozen) {
            self.projects().check_quota(&object, &volume.project, self.projects().growth(volume, size))?;
            self.check_overcommit(&object, pool, size, old)?;
        }
        self.update::<Volume>(id, |volume| volume.size = size);
        done(id.get())
    }

    pub(super) fn resize_volume_event(resize: &proto::ResizeVolume) -> AuditEvent {
        let what = format!("resized to {}", format_size(resize.size_bytes));
        AuditEvent::new("volume.resize", format!("volume {}", resize.name), what)
    }

    /// Maps a volume to an SDC, or updates the access and limits of an existing mapping. A downgrade to read-only
    /// revokes IO tokens as an unmap does.
    pub(super) fn map_volume(&mut self, context: Context, map: &proto::MapVolume) -> Effect {
        let row @ &Volume { id: volume, pool, frozen, epoch, .. } = self.named_volume(&map.volume)?;
        let sdc = self.named_sdc(&map.sdc)?;
        if let Some(process) = &sdc.registration
            && let Some(pool) = self.pools.get(pool).filter(|pool| pool.is_split() && process.lacks_split_support())
        {
            return Err(split::lacks_split_support(format!("sdc {}", sdc.name), pool));
        }
        let sdc = sdc.id;
        let access = validate::access(map.access)?;
        self.backups().check_not_being_restored(row)?;
        if access == Access::ReadWrite {
            self.replications().check_not_standby(row)?;
            self.replications().check_can_change(row)?;
        }
        if frozen && access == Access::ReadWrite {
            let what = "it is a read-only snapshot; map it read-only, or run `pflex snapshot make-writable` first";
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", map.volume), what));
        }
        if access == Access::ReadWrite && self.is_limited_to_reading(volume) {
            let what = "its access limit is read-only; map it read-only, or raise the limit first";
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", map.volume), what));
        }
        let before = self.mapping(volume, sdc).cloned();
        if before.is_none() && self.mappings_of(volume).count() >= MAX_MAPPINGS_PER_VOLUME {
            return Err(validate::limit(format!("volume {}", map.volume), MAX_MAPPINGS_PER_VOLUME, "mappings"));
        }
        if before.is_none() {
            self.nvme().check_namespace_limit(sdc)?;
        }
        let mut identity = before.as_ref().map(|before| before.identity).unwrap_or_default();
        if map.records_identity {
            match (before.as_ref().map(|before| before.access), access) {
                (None, _) => identity.mapped = epoch,
                (Some(Access::ReadOnly), Access::ReadWrite) => identity.writable = epoch,
                (Some(Access::ReadWrite), _) | (Some(Access::ReadOnly), Access::ReadOnly) => {}
            }
        }
        let reduced = before.as_ref().is_some_and(|m| m.access == Access::ReadWrite && access == Access::ReadOnly);
        if let Some(lost) = before.as_ref().filter(|_| reduced) {
            self.record_revocation(context, lost);
        }
        // A repeated downgrade to read-only waits for the revocation of IO tokens again, because the caller may not
        // know how the first attempt ended. A read-only snapshot never had write tokens.
        let again = !frozen && before.is_some_and(|m| m.access == Access::ReadOnly) && access == Access::ReadOnly;
        // Mapping a volume acknowledges the warning that no server had its data after a restore from backup.
        self.update::<Volume>(volume, |volume| volume.data = VolumeData::Presumed);
        let revoked = if reduced {
            Some(self.revoke_tokens(context, volume))
        } else {
            again.then(|| self.revocation_answer(context, volume))
        };
        self.put(Mapping {
            volume,
            sdc,
            access,
            iops_limit: map.iops_limit,
            bandwidth_limit: map.bandwidth_limit,
            identity,
        });
        revoked.map_or_else(|| done(volume.get()), |revoked| Ok(Answer::Unmapped(revoked)))
    }

    pub(super) fn map_volume_event(map: &proto::MapVolume) -> AuditEvent {
        let limits = match (map.iops_limit, map.bandwidth_limit) {
            (0, 0) => String::new(),
            (iops, bandwidth) => format!(", limits: {}, {}", describe_iops(iops), describe_bandwidth(bandwidth)),
        };
        let access = if map.access() == proto::Access::ReadOnly { "read-only" } else { "read-write" };
        let what = format!("mapped to client {}, {access}{}", map.sdc, limits);
        AuditEvent::new("volume.map", format!("volume {}", map.volume), what)
    }

    /// Unmaps a volume and raises its epoch, which revokes its IO tokens (safety rule S20). The API then waits for the
    /// SDSs to learn the new epoch, at most until `tokens_expire_log_ms`. By then all earlier tokens have expired, even
    /// on unreachable SDSs.
    pub(super) fn unmap_volume(&mut self, context: Context, unmap: &proto::UnmapVolume) -> Effect {
        let volume = self.named_volume(&unmap.volume)?.id;
        let sdc = self.named_sdc(&unmap.sdc)?.id;
        let Some(lost) = self.remove::<Mapping>((volume, sdc)) else {
            let object = format!("volume {}", unmap.volume);
            return Err(CommandRejection::new(
                ErrorCode::NotFound,
                object,
                format!("it is not mapped to client {}", unmap.sdc),
            ));
        };
        self.record_revocation(context, &lost);
        Ok(Answer::Unmapped(self.revoke_tokens(context, volume)))
    }

    pub(super) fn unmap_volume_event(unmap: &proto::UnmapVolume) -> AuditEvent {
        let what = format!("unmapped from client {}", unmap.sdc);
        AuditEvent::new("volume.unmap", format!("volume {}", unmap.volume), what)
    }

    /// Grants or withdraws an SDC's approval to receive IO tokens. Withdrawal revokes the tokens of all volumes mapped
    /// to the SDC; other clients of those volumes get new tokens at once.
    pub(super) fn approve_sdc(&mut self, context: Context, approve: &proto::ApproveSdc) -> Effect {
        let id = self.named_sdc(&approve.name)?.id;
        let had = self.sdcs.get(id).is_some_and(|sdc| sdc.approved);
        self.update::<Sdc>(id, |sdc| sdc.approved = approve.approved);
        if approve.approved {
            return done(u64::from(id.get()));
        }
        if had {
            let mapped: Vec<VolumeId> = self.mappings_to(id).map(|mapping| mapping.volume).collect();
            for volume in mapped {
                self.update::<Volume>(volume, |volume| volume.epoch = volume.epoch.next());
            }
        }
        // A repeated withdrawal of a client's approval waits for the revocation again. Volume id 0 makes the API wait
        // for every server.
        Ok(Answer::Unmapped(proto::Unmapped {
            volume_id: 0,
            volume_epoch: 0,
            tokens_expire_log_ms: context.log_time.get() + REVOKED_WITHIN_MS,
        }))
    }

    pub(super) fn approve_sdc_event(approve: &proto::ApproveSdc) -> AuditEvent {
        let what = match approve.approved {
            true => "approved: it may use the volumes mapped to it",
            false => "approval withdrawn: its IO tokens are revoked, and it gets no new ones",
        };
        AuditEvent::new("sdc.approve", format!("sdc {}", approve.name), what)
    }

    fn revoke_tokens(&mut self, context: Context, volume: VolumeId) -> proto::Unmapped {
        self.update::<Volume>(volume, |volume| volume.epoch = volume.epoch.next());
        self.revocation_answer(context, volume)
    }

    /// Returns the command result that makes the API wait until the servers know the volume's current epoch, and so
    /// reject its older IO tokens.
    fn revocation_answer(&self, context: Context, volume: VolumeId) -> proto::Unmapped {
        let epoch = self.volumes.get(volume).map(|volume| volume.epoch).unwrap_or_default();
        proto::Unmapped {
            volume_id: volume.get(),
            volume_epoch: epoch.get(),
            tokens_expire_log_ms: context.log_time.get() + REVOKED_WITHIN_MS,
        }
    }

    /// Deletes a volume. Its snapshots, and data that other volumes share, remain, so the volumes of a tree can be
    /// deleted in any order.
    pub(super) fn delete_volume(&mut self, context: Context, name: &str) -> Effect {
        let volume = self.named_volume(name)?;
        let id = volume.id;
        self.check_deletable(context, volume)?;
        self.remove::<Volume>(id);
        done(id.get())
    }

    pub(super) fn check_deletable(&self, context: Context, volume: &Volume) -> Result<(), CommandRejection> {
        let id = volume.id;
        let name = &volume.name;
        self.snapshots().check_no_open_barrier(volume)?;
        self.snapshots().check_not_protected(context, volume)?;
        self.replications().check_not_replicated(volume)?;
        if let Some(mapping) = self.mappings_of(id).next() {
            return Err(self.projects().naming(EntityKind::Sdc, mapping.sdc.get(), |sdc| {
                in_use("volume", name, format!("it is mapped to client {sdc}; unmap it first"))
            }));
        }
        Ok(())
    }
}

pub(super) fn volume_size(object: &str, bytes: u64) -> Result<ByteCount, CommandRejection> {
    let block = u64::from(BLOCK_SIZE);
    if bytes == 0 {
        return Err(validate::invalid(object, format!("the size must not be 0; give a multiple of {block} bytes")));
    }
    if !bytes.is_multiple_of(block) {
        let what = format!(
            "{bytes} bytes is not a multiple of {block}; the next one is {}",
            bytes.div_ceil(block).saturating_mul(block)
        );
        return Err(validate::invalid(object, what));
    }
    if bytes > MAX_VOLUME_BYTES {
        return Err(validate::invalid(
            object,
            format!("a size of {} is over the limit of {}", format_size(bytes), format_size(MAX_VOLUME_BYTES)),
        ));
    }
    Ok(ByteCount(bytes))
}
