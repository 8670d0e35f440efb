//! Records the pool fullness levels and placement problems that the leader reports. The decisions are made in
//! `state::filling` and `state::homes`.

use pflex_proto::ids::{ByteCount, DeviceId};

use super::{Effect, audit::Deed, done, validate};
use crate::{
    command::proto,
    state::{
        State,
        limits::MAX_BATCH,
        model::{Filling, Fullness, NoPlace, Pool, Severity},
    },
};

const ROOM: &str = "pool.room";
const PLACES: &str = "pool.places";

impl State {
    /// Stores the reported status of each pool. Skips pools that have since been deleted.
    pub(super) fn judge_room(&mut self, judge: &proto::JudgeRoom) -> Effect {
        if judge.pools.len().max(judge.places.len()) > MAX_BATCH {
            return Err(validate::limit("pools", MAX_BATCH, "pools in one command"));
        }
        for room in &judge.pools {
            let filling = Fullness::of(room.stage).map(|stage| Filling {
                stage,
                percent: room.percent,
                device: DeviceId(room.device_id),
                writable: ByteCount(room.writable_bytes),
            });
            if self.pools.get(room.pool_id.into()).is_some_and(|pool| pool.filling != filling) {
                self.pools.update(room.pool_id.into(), |pool| pool.filling = filling);
            }
        }
        for places in &judge.places {
            let (id, no_place) = (places.pool_id.into(), NoPlace::of(places.no_place));
            if self.pools.get(id).is_some_and(|pool| pool.no_place != no_place) {
                self.pools.update(id, |pool| pool.no_place = no_place);
            }
        }
        done(0_u64)
    }

    /// Builds the audit event, with one part for each change of a pool's fullness level or placement problem.
    pub(super) fn judge_room_deed(&self, judge: &proto::JudgeRoom) -> Option<Deed> {
        let places = |(_, before, now): (_, Option<&Pool>, Option<&Pool>)| {
            let (before, pool) = (before.and_then(|pool| pool.no_place), now?);
            let object = format!("pool {}", pool.name);
            let copies = judge.places.iter().find(|places| places.pool_id == pool.id.get()).map_or(0, |row| row.copies);
            let deed = match pool.no_place {
                None => Deed::new(PLACES, object, "no replicas are missing any more"),
                Some(no_place) => {
                    let copies = if copies == 1 { "1 replica".to_owned() } else { format!("{copies} replicas") };
                    let what = format!("the rebuild of {copies} is blocked: {}", no_place.words());
                    Deed::new(PLACES, object, what).severe(Severity::Warning)
                }
            };
            (before != pool.no_place).then_some(deed)
        };
        let deed = |(_, before, now): (_, Option<&Pool>, Option<&Pool>)| {
            let (before, pool) = (before.and_then(|pool| pool.filling), now?);
            let object = format!("pool {}", pool.name);
            let (what, severity) = match pool.filling {
                None => ("it has enough free space again".to_owned(), Severity::Info),
                Some(filling) => {
                    let less = before.is_some_and(|before| before.stage > filling.stage);
                    let severity = match filling.stage {
                        _ if less => Severity::Info,
                        Fullness::Full => Severity::Critical,
                        Fullness::Filling | Fullness::NearlyFull => Severity::Warning,
                    };
                    (filling.words(), severity)
                }
            };
            let stage = |filling: Option<Filling>| filling.map(|filling| filling.stage);
            (stage(before) != stage(pool.filling)).then(|| Deed::new(ROOM, object, what).severe(severity))
        };
        let mut deeds: Vec<Deed> = self.pools.changes().filter_map(deed).collect();
        deeds.extend(self.pools.changes().filter_map(places));
        let kind = deeds.first()?.kind;
        if deeds.len() > 1 { Some(Deed::of_several(kind, deeds)) } else { deeds.pop() }
    }
}
