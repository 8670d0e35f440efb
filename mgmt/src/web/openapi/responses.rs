//! The HTTP API's responses other than rows and the results of actions.

use pflex_proto::pb;
use serde_json::{Map, Value};

use super::schemas::{Schema, Timestamp, described, object, reference};
use crate::{
    cluster::{self, ClusterPoll, ClusterView},
    formatting,
    metric_downsampling::Point,
    notify::ChannelSummary,
    object_history::{self, OBJECT_METRICS},
};

/// Defines each response's type, constructor and schema from lines of `"key", "description": Type = value,`. The
/// description is optional, and `for item in ITEMS` after a key repeats the line.
macro_rules! responses {
    ($($name:ident $parameters:tt {
        $($key:tt $(for $item:ident in $items:ident)? $(, $what:literal)?: $type:ty = $value:expr,)+
    })+) => {
        $(pub(crate) struct $name(pub(crate) Value);

        impl $name {
            pub(crate) fn new $parameters -> Self {
                let mut keys = Value::Null;
                $($(for $item in $items)? { keys[&$key] = <$type>::from($value).into(); })+
                Self(keys)
            }
        }

        impl From<$name> for Value {
            fn from(response: $name) -> Self { response.0 }
        }

        impl Schema for $name {
            fn schema() -> Value { reference(stringify!($name)) }
        })+

        pub(super) fn schemas() -> Map<String, Value> {
            Map::from_iter([$({
                let mut keys = Value::Null;
                $($(for $item in $items)? {
                    keys[&$key] = <$type>::schema();
                    $(keys[&$key] = described(keys[&$key].take(), $what);)?
                })+
                (stringify!($name).to_owned(), object(keys))
            }),+])
        }
    };
}

responses! {
    Error(why: &str) {
        "error", "The reason": String = why,
    }
    Status(view: &ClusterView, poll: &ClusterPoll) {
        "health", "`ok`, `degraded` or `critical`": String = poll.health(),
        "reasons": Vec<HealthReason> = Vec::from_iter(poll.status.reasons.iter().map(HealthReason::new)),
        "leader": u64 = poll.status.leader,
        "term": u64 = poll.status.term,
        "revision": u64 = poll.status.revision,
        "capacity_bytes": u64 = poll.status.capacity_bytes,
        "used_bytes": u64 = poll.status.used_bytes,
        "writable_bytes": Option<u64> = poll.status.writable_bytes,
        "provisioned_bytes": u64 = poll.status.provisioned_bytes,
        "open_alerts": u64 = view.alerts.len() as u64,
        "read_at": Timestamp = Timestamp(view.polled_at_ms),
        "silent_since", "When the cluster stopped answering; null while it answers": Option<Timestamp> =
            view.unresponsive.as_ref().map(|(since_ms, _)| Timestamp(*since_ms)),
    }
    HealthReason(reason: &pb::Reason) {
        "object": String = &reason.object,
        "severity": String = &reason.severity,
        "why": String = &reason.why,
        "code": String = &reason.code,
        "cause": String = &reason.cause,
        "remedy": String = &reason.remedy,
        "since": Option<String> = (reason.since_ms > 0).then(|| formatting::time(reason.since_ms)),
    }
    Samples(span_s: u64, points: &[Point]) {
        "span_s": u64 = span_s,
        "points": Vec<Sample> = Vec::from_iter(points.iter().map(Sample::new)),
    }
    Sample(point: &Point) {
        "at": Timestamp = Timestamp(point.at_s * 1_000),
        "mean": f64 = point.mean,
        "most": f64 = point.peak,
    }
    History(history: &object_history::History) {
        "span_s": u64 = history.span_s,
        "points": Vec<HistoryPoint> = Vec::from_iter(history.samples.iter().map(HistoryPoint::new)),
    }
    HistoryPoint(sample: &object_history::Sample) {
        "at": Timestamp = Timestamp(sample.at_s * 1_000),
        // Values are stored in single precision; further digits would be noise.
        (metric.as_str()) for metric in OBJECT_METRICS: Option<f64> =
            sample.values.get(metric).map(|value| (value * 1_000.0).round() / 1_000.0),
    }
    Explanation(why: &pb::Explanation) {
        "object": String = &why.object,
        "state": String = &why.state,
        "causes": Vec<Cause> = Vec::from_iter(why.causes.iter().map(Cause::new)),
    }
    Cause(cause: &pb::Cause) {
        "what": String = &cause.what,
        "who": String = &cause.who,
        "revision": u64 = cause.revision,
    }
    VolumeIo(io: &cluster::VolumeIo) {
        "volume": String = &io.volume,
        "client": String = &io.sdc,
        "reads_per_second": f64 = io.reads_per_second,
        "writes_per_second": f64 = io.writes_per_second,
        "bytes_per_second": f64 = io.bytes_per_second,
    }
    NotificationChannel(channel: &ChannelSummary) {
        "name", "`webhook` or `email`": String = channel.name,
        "destination", "Of a webhook, only the host": String = &channel.destination,
        "format": Option<String> = channel.format.map(|format| format.as_str().to_owned()),
        "failed_at", "This console's last attempt, if it failed": Option<Timestamp> =
            channel.failure.as_ref().map(|failure| Timestamp(failure.at_ms)),
        "failure": Option<String> = channel.failure.as_ref().map(|failure| failure.why.clone()),
    }
    TokenAudit(audit: &pb::AuditTokensReply) {
        "records": u64 = audit.records,
        "broken_at": u64 = audit.broken_at,
        "head": String = &audit.head,
    }
}
