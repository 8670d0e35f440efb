//! Findings about data that is known to be lost.

use pflex_proto::ids::{LogTime, Revision, VolumeId};

use super::{Code, Finding, Noun, Object, Observations};
use crate::state::{
    listed,
    model::{DataLoss, LossCause},
};

pub(super) fn finding(seen: &Observations<'_>, loss: &DataLoss) -> Finding {
    let names = loss.volume_ids.iter().filter_map(|id| Some(seen.state.volume(VolumeId(*id))?.name.clone()));
    let names: Vec<_> = names.collect();
    let sources = listed(&loss.sources);
    let why = match loss.cause() {
        LossCause::ForcedPromotion => format!("an out-of-sync replica was promoted in pool {sources}"),
        LossCause::OlderFiles => format!("device {sources} continues from older files"),
        LossCause::LateServer => format!("server {sources} returned after the recovery with data that only it had"),
        LossCause::AbandonedServer => format!("server {sources} went on serving under MDMs from before the restore"),
        LossCause::AbandonedClient => {
            format!("client {sources} went on under MDMs from before the restore, and lost its approval")
        }
    };
    let volumes = match (names.as_slice(), loss.is_truncated) {
        (_, true) => format!("{}, and other volumes that were not recorded", listed(&names)),
        ([], false) => "volumes that are deleted now".to_owned(),
        (_, false) => listed(&names),
    };
    let remedy = match loss.cause() {
        LossCause::AbandonedClient => {
            format!("stop the client's applications, run `pflex sdc approve`, {}", Code::DataLost.remedy())
        }
        _ => Code::DataLost.remedy().to_owned(),
    };
    let cause = format!("acknowledged writes may be missing from {volumes}: {why}");
    Finding {
        related: names.iter().map(|name| Noun::Volume.named(name)).collect(),
        revision: Some(Revision(loss.revision)),
        ..Finding::critical(Code::DataLost, Object::CLUSTER, cause)
            .with_remedy(remedy)
            .with_age(seen.since(LogTime(loss.since_log_ms)))
    }
}
