//! The running volume moves and flattens. The MDM reports only the bytes copied; the console adds a total and a rate.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListMovesRequest, ShowMoveReply, TreeMoveStatus};
use tokio::time::timeout;

use super::Caller;

/// Timeout of each call. Short, so that progress bars never delay the health in the same poll for long.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time over which a rate is averaged; the bytes copied are reported in steps.
const MIN_RATE_SPAN_MS: u64 = 3_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeMove {
    pub(crate) volume: String,
    pub(crate) is_flatten: bool,
    pub(crate) status: TreeMoveStatus,
    /// An estimate of the bytes that the first round copies; `None` until the servers have counted them.
    pub(crate) total_bytes: Option<u64>,
    /// The average since `baseline`.
    pub(crate) bytes_per_second: Option<u64>,
    /// When the console first saw this round, and the bytes copied by then.
    pub(crate) baseline: (u64, u64),
}

/// Reads the running moves. Errors leave the `previous` ones.
pub(super) async fn fetch(caller: &Caller, previous: &[VolumeMove], now_ms: u64) -> Vec<VolumeMove> {
    let list = async { mdm_read!(caller, Relocation.list_moves(ListMovesRequest {})) };
    let Ok(Ok(reply)) = timeout(CALL_TIMEOUT, list).await else { return previous.to_vec() };
    let mut moves: Vec<_> = reply.moves.into_iter().filter_map(|row| VolumeMove::new(row, previous, now_ms)).collect();
    let estimate = async {
        for moving in moves.iter_mut().filter(|moving| moving.total_bytes.is_none() && moving.status.round <= 1) {
            moving.total_bytes = caller.bytes_to_move(&moving.volume, moving.is_flatten).await;
        }
    };
    if timeout(CALL_TIMEOUT, estimate).await.is_err() {
        tracing::debug!("estimating the size of volume moves timed out; the next poll continues");
    }
    moves
}

impl VolumeMove {
    fn new(row: ShowMoveReply, previous: &[Self], now_ms: u64) -> Option<Self> {
        let status = row.moving?;
        let before = previous.iter().find(|before| before.status.to_tree_id == status.to_tree_id);
        // The count restarts when another MDM takes over the copying.
        let continued = before
            .filter(|before| before.status.round == status.round && before.status.copied_bytes <= status.copied_bytes);
        let baseline = continued.map_or((now_ms, status.copied_bytes), |before| before.baseline);
        let span_ms = now_ms.saturating_sub(baseline.0);
        let copied = status.copied_bytes.saturating_sub(baseline.1);
        Some(Self {
            volume: row.volume?.name,
            is_flatten: row.pool == status.to_pool,
            total_bytes: before.and_then(|before| before.total_bytes),
            bytes_per_second: (span_ms >= MIN_RATE_SPAN_MS).then(|| copied.saturating_mul(1_000) / span_ms),
            baseline,
            status,
        })
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Volume;

    use super::*;

    #[test]
    fn the_rate_is_averaged_over_polls_and_restarts_with_the_count() {
        let poll = |previous: &[VolumeMove], copied_bytes, now_ms| {
            let moving = Some(TreeMoveStatus { to_tree_id: 7, copied_bytes, ..Default::default() });
            let row = ShowMoveReply { volume: Some(Volume::default()), pool: String::new(), moving };
            [VolumeMove::new(row, previous, now_ms).unwrap()]
        };
        let first = poll(&[], 500, 1_000);
        let second = poll(&first, 600, 2_000);
        let third = poll(&second, 900, 5_000);
        let restarted = poll(&third, 10, 9_000);
        assert_eq!([first, second, third, restarted].map(|[it]| it.bytes_per_second), [None, None, Some(100), None]);
    }
}
