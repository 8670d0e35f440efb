//! Stores metric samples in the console's database, in retention tiers from fine to coarse.

use rusqlite::{Connection, params};

use super::{Store, StoreError, signed, unsigned};
use crate::metric_downsampling::{Metric, Point, TIERS, Tier, downsample};

impl Store {
    /// Stores new metric samples, downsamples completed intervals into the coarser tiers, and deletes expired samples.
    pub(crate) async fn put_samples(&self, now_s: u64, values: Vec<(Metric, f64)>) -> Result<(), StoreError> {
        self.run(move |connection| {
            let transaction = connection.transaction()?;
            let finest = TIERS[0];
            let at_s = now_s / finest.span_s * finest.span_s;
            for (metric, value) in &values {
                put(&transaction, finest, *metric, &Point { at_s, mean: *value, peak: *value })?;
            }
            for pair in TIERS.windows(2) {
                for metric in Metric::ALL {
                    coarsen(&transaction, pair[0], pair[1], metric, now_s)?;
                }
            }
            for tier in TIERS {
                let oldest = now_s.saturating_sub(tier.retention_s);
                let sql = "DELETE FROM samples WHERE span_s = ? AND metric = ? AND at_s < ?";
                for metric in Metric::ALL {
                    let values = params![signed(tier.span_s), metric.code(), signed(oldest)];
                    transaction.prepare_cached(sql)?.execute(values)?;
                }
            }
            transaction.commit()
        })
        .await
    }

    /// Returns a metric's stored samples from `since_s` on, oldest first.
    pub(crate) async fn points(&self, tier: Tier, metric: Metric, since_s: u64) -> Result<Vec<Point>, StoreError> {
        self.run(move |connection| points(connection, tier, metric, since_s..u64::MAX)).await
    }
}

/// Computes a metric's missing coarse samples for completed intervals, including those that ended while the console was
/// down.
fn coarsen(connection: &Connection, fine: Tier, coarse: Tier, metric: Metric, now_s: u64) -> rusqlite::Result<()> {
    let sql = "SELECT max(at_s) FROM samples WHERE span_s = ? AND metric = ?";
    let key = params![signed(coarse.span_s), metric.code()];
    let last: Option<i64> = connection.prepare_cached(sql)?.query_row(key, |row| row.get(0))?;
    let from = last.map_or(0, |last| unsigned(last) + coarse.span_s);
    let until = now_s / coarse.span_s * coarse.span_s;
    if from >= until {
        return Ok(());
    }
    let points = points(connection, fine, metric, from..until)?;
    downsample(&points, coarse.span_s).iter().try_for_each(|point| put(connection, coarse, metric, point))
}

fn put(connection: &Connection, tier: Tier, metric: Metric, point: &Point) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO samples (span_s, metric, at_s, mean, most) VALUES (?, ?, ?, ?, ?)";
    let values = params![signed(tier.span_s), metric.code(), signed(point.at_s), point.mean, point.peak];
    connection.prepare_cached(sql)?.execute(values).map(drop)
}

pub(super) fn points(
    connection: &Connection,
    tier: Tier,
    metric: Metric,
    range: std::ops::Range<u64>,
) -> rusqlite::Result<Vec<Point>> {
    let sql = "SELECT at_s, mean, most FROM samples
               WHERE span_s = ? AND metric = ? AND at_s >= ? AND at_s < ? ORDER BY at_s";
    let mut statement = connection.prepare_cached(sql)?;
    let values = params![signed(tier.span_s), metric.code(), signed(range.start), signed(range.end)];
    let point =
        |row: &rusqlite::Row<'_>| Ok(Point { at_s: unsigned(row.get(0)?), mean: row.get(1)?, peak: row.get(2)? });
    statement.query_map(values, point)?.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn samples_are_downsampled_and_expire() {
        let store = Store::in_memory();
        let metric = Metric::UsedBytes;
        for now_s in (6_000..6_130).step_by(10) {
            store.put_samples(now_s, vec![(metric, now_s as f64)]).await.unwrap();
        }
        let minutes = store.points(TIERS[1], metric, 0).await.unwrap();
        assert_eq!(minutes.len(), 2, "the minute that goes on is not there yet");
        assert_eq!(minutes[0], Point { at_s: 6_000, mean: 6_025.0, peak: 6_050.0 });

        let much_later = 6_000 + TIERS[0].retention_s * 2;
        store.put_samples(much_later, vec![(metric, 1.0)]).await.unwrap();
        assert_eq!(store.points(TIERS[0], metric, 0).await.unwrap().len(), 1);
        let minutes = store.points(TIERS[1], metric, 0).await.unwrap();
        assert_eq!(minutes.len(), 3, "what was measured before the console was away is made up for");
        assert_eq!(store.points(TIERS[2], metric, 0).await.unwrap().len(), 1);
    }
}
