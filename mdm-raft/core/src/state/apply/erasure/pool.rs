//! What a coded pool needs to be created, its compression, and the first layer of its volumes.
//!
//! No server of the cluster may run an older release, whichever pools it serves. Its catalog would omit the schemes,
//! and a restore from it would take the holders for surplus replicas (safety rule S19).

use std::collections::BTreeSet;

use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{DomainId, LayerId, VolumeId},
    layer_tree::Tree,
    pb::Compression,
};

use crate::{
    command::{ERASURE_VERSION, ErrorCode, proto, releases::command_version_of},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, pg::split::listed, validate},
        erasure::{copies_of, scheme_of},
        feature,
        limits::MAX_PGS_PER_CODED_POOL,
        model::{Pool, Registration, Sds, Volume, VolumeTree},
    },
};

impl feature::Erasure {
    /// Returns the scheme and compression of a new pool. The fault domains are those of the protection domain's
    /// servers, because a further pool gets its devices only after its creation.
    pub(in crate::state::apply) fn check_coding(
        &self,
        object: &str,
        domain: DomainId,
        create: &proto::CreatePool,
    ) -> Result<(Option<Scheme>, Compression), CommandRejection> {
        let scheme = scheme_of(create.erasure).map_err(|why| validate::invalid(object, why.to_string()))?;
        let compression = check_compression(object, scheme, create.compression)?;
        let Some(scheme) = scheme else { return Ok((None, compression)) };
        if ![0, copies_of(scheme)].contains(&create.copies) {
            let copies = copies_of(scheme);
            let asked = create.copies;
            let what = format!("with {scheme} it keeps {copies} copies of new data, not {asked}; omit the copies");
            return Err(validate::invalid(object, what));
        }
        check_pg_count(object, create.pg_count)?;
        // A server that is down counts as the release that it last ran.
        let older = self.all_sds().filter(|sds| sds.registration.as_ref().is_some_and(predates_erasure));
        let older: Vec<String> = older.map(|sds| format!("server {}", sds.name)).collect();
        if !older.is_empty() {
            let names = listed(&older);
            let what = format!("erasure coding is not supported by the release on {names}; upgrade those first");
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let servers = self.all_sds().filter(|sds| sds.domain == domain);
        let found = servers.map(Sds::fault_domain).collect::<BTreeSet<_>>().len();
        let needed = scheme.total_shards();
        if found < needed {
            let fitting = Scheme::ALL.into_iter().filter(|other| other.total_shards() <= found);
            let fitting: Vec<String> = fitting.map(|other| other.to_string()).collect();
            let instead = if fitting.is_empty() { "replication".to_owned() } else { fitting.join(" or ") };
            let what = format!(
                "{scheme} needs {needed} servers or fault sets, and its protection domain has {found}; add {} more, \
                 or use {instead}",
                needed - found
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        Ok((Some(scheme), compression))
    }

    /// Rejects the registration of a server of an older release while a coded pool exists.
    pub(in crate::state::apply) fn check_supports_erasure(
        &self,
        sds: &str,
        registration: &Registration,
    ) -> Result<(), CommandRejection> {
        let Some(pool) = self.coded_pools().next().filter(|_| predates_erasure(registration)) else { return Ok(()) };
        let what =
            format!("its release does not support erasure coding, which pool {} uses; upgrade it first", pool.name);
        Err(CommandRejection::new(ErrorCode::Precondition, format!("sds {sds}"), what))
    }

    pub(in crate::state::apply) fn set_compression(&mut self, set: &proto::SetCompression) -> Effect {
        let pool = self.named_pool(&set.pool)?;
        let id = pool.id;
        let compression = check_compression(&format!("pool {}", pool.name), pool.erasure, set.compression)?;
        self.update::<Pool>(id, |pool| pool.compression = compression);
        done(id.get())
    }

    pub(in crate::state::apply) fn set_compression_event(set: &proto::SetCompression) -> AuditEvent {
        let what = match set.compression() {
            Compression::None => "new stripes are not compressed",
            Compression::Lz4 => "new stripes are compressed with lz4",
            Compression::Zstd => "new stripes are compressed with zstd",
        };
        AuditEvent::new("pool.compression", format!("pool {}", set.pool), what)
    }

    /// Gives a new volume of a coded pool layer 1 as its head, because a write to layer 0 takes a whole chunk on each
    /// replica. The end of the command retires layer 0, as after the deletion of a first snapshot.
    pub(in crate::state::apply) fn skip_base_layer(&mut self, context: Context, id: VolumeId) {
        let Some(volume) = self.volumes.get(id) else { return };
        let vtree = volume.vtree;
        let pool = volume.pool;
        if self.pools.get(pool).is_some_and(|pool| pool.erasure.is_some()) {
            let mut layers = Tree::new();
            let head = layers.add_layer(LayerId(0)).expect("a new tree is below all limits");
            self.snapshots_mut().put_tree(VolumeTree {
                id: vtree,
                pool,
                changed: context.revision,
                layers,
                moving: None,
            });
            self.update::<Volume>(id, |volume| volume.head = head);
        }
    }
}

pub(in crate::state::apply) fn check_pg_count(object: &str, count: u32) -> Result<(), CommandRejection> {
    if count <= MAX_PGS_PER_CODED_POOL {
        return Ok(());
    }
    let what = format!("an erasure-coded pool can have at most {MAX_PGS_PER_CODED_POOL} placement groups, not {count}");
    Err(CommandRejection::new(ErrorCode::Limit, object, what))
}

fn predates_erasure(registration: &Registration) -> bool {
    command_version_of(&registration.version).is_some_and(|version| version < ERASURE_VERSION)
        || registration.lacks_layer_support()
}

fn check_compression(object: &str, scheme: Option<Scheme>, raw: i32) -> Result<Compression, CommandRejection> {
    match Compression::try_from(raw) {
        Err(_) => Err(validate::invalid(object, format!("unknown compression {raw}: use none, lz4 or zstd"))),
        Ok(compression) if compression != Compression::None && scheme.is_none() => {
            Err(validate::invalid(object, "only an erasure-coded pool can be compressed; move the volumes to one"))
        }
        Ok(compression) => Ok(compression),
    }
}
