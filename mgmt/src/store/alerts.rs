//! Stores open and resolved alerts in the console's database.

use rusqlite::{Connection, Row, params};

use super::{Store, StoreError, signed, unsigned};
use crate::alert::{Alert, Finding, Rule, Severity};

/// Number of resolved alerts kept: years for a healthy cluster, and a few MiB at most.
const MAX_RESOLVED: i64 = 20_000;

const COLUMNS: &str =
    "id, rule, object, severity, text, raised_at_ms, acknowledged_by, acknowledged_at_ms, resolved_at_ms";

impl Store {
    /// Returns the open alerts, and the id for the next new alert.
    pub(crate) async fn open_alerts(&self) -> Result<(Vec<Alert>, u64), StoreError> {
        self.run(|connection| {
            let open = select(connection, "resolved_at_ms IS NULL ORDER BY id", [])?;
            let last: i64 = connection.query_row("SELECT coalesce(max(id), 0) FROM alerts", [], |row| row.get(0))?;
            Ok((open, unsigned(last) + 1))
        })
        .await
    }

    /// Returns the latest `limit` alerts and all older open ones, newest first.
    pub(crate) async fn alerts(&self, limit: u32) -> Result<Vec<Alert>, StoreError> {
        // Alert ids have no gaps, so the highest id minus `limit` selects the latest ones. Both sides of the OR use an
        // index.
        let wanted = "resolved_at_ms IS NULL OR id > (SELECT max(id) FROM alerts) - ? ORDER BY id DESC";
        self.run(move |connection| select(connection, wanted, [limit])).await
    }

    /// Whether the alert is stored as resolved.
    pub(crate) async fn is_resolved(&self, id: u64) -> Result<bool, StoreError> {
        let condition = "id = ? AND resolved_at_ms IS NOT NULL";
        self.run(move |connection| Ok(!select(connection, condition, [signed(id)])?.is_empty())).await
    }

    /// Returns the newest alert with the rule and the object of `finding`.
    pub(crate) async fn latest_alert(&self, finding: &Finding) -> Result<Option<Alert>, StoreError> {
        let wanted = "rule = ? AND object = ? ORDER BY id DESC LIMIT 1";
        let values = (finding.rule.word(), finding.object.clone());
        self.run(move |connection| Ok(select(connection, wanted, values)?.pop())).await
    }

    /// Inserts or updates alerts, and prunes old resolved ones.
    pub(crate) async fn put_alerts(&self, alerts: Vec<Alert>) -> Result<(), StoreError> {
        self.run(move |connection| {
            let transaction = connection.transaction()?;
            for alert in &alerts {
                put(&transaction, alert)?;
            }
            transaction.execute(
                "DELETE FROM alerts WHERE resolved_at_ms IS NOT NULL AND id <= (SELECT max(id) FROM alerts) - ?",
                [MAX_RESOLVED],
            )?;
            transaction.commit()
        })
        .await
    }
}

fn put(connection: &Connection, alert: &Alert) -> rusqlite::Result<()> {
    let acknowledged = alert.acknowledged.as_ref();
    let sql = format!("INSERT OR REPLACE INTO alerts ({COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)");
    let values = params![
        signed(alert.id),
        alert.finding.rule.word(),
        alert.finding.object,
        alert.finding.severity.as_str(),
        alert.finding.text,
        signed(alert.raised_at_ms),
        acknowledged.map(|(who, _)| who),
        acknowledged.map(|(_, at_ms)| signed(*at_ms)),
        alert.resolved_at_ms.map(signed),
    ];
    connection.prepare_cached(&sql)?.execute(values).map(drop)
}

fn select(connection: &Connection, filter: &str, values: impl rusqlite::Params) -> rusqlite::Result<Vec<Alert>> {
    let mut statement = connection.prepare_cached(&format!("SELECT {COLUMNS} FROM alerts WHERE {filter}"))?;
    let rows = statement.query_map(values, alert)?;
    // Skips stored alerts whose rule is unknown, because a later release wrote them.
    rows.filter_map(Result::transpose).collect()
}

fn alert(row: &Row<'_>) -> rusqlite::Result<Option<Alert>> {
    let Some(rule) = Rule::of(&row.get::<_, String>("rule")?) else { return Ok(None) };
    let finding = Finding {
        rule,
        object: row.get("object")?,
        severity: Severity::parse(&row.get::<_, String>("severity")?),
        text: row.get("text")?,
    };
    let who: Option<String> = row.get("acknowledged_by")?;
    let at_ms: Option<i64> = row.get("acknowledged_at_ms")?;
    Ok(Some(Alert {
        id: unsigned(row.get("id")?),
        finding,
        raised_at_ms: unsigned(row.get("raised_at_ms")?),
        acknowledged: who.zip(at_ms.map(unsigned)),
        resolved_at_ms: row.get::<_, Option<i64>>("resolved_at_ms")?.map(unsigned),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alert::AlertTracker;

    #[tokio::test]
    async fn test_alert_history() {
        let store = Store::in_memory();
        let finding = |text: &str| Finding {
            rule: Rule::Degraded,
            object: "pool <b>a</b>".into(),
            severity: Severity::Warning,
            text: text.into(),
        };
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        let mut changes = tracker.apply_findings(vec![finding("1 of 64")], 100);
        changes.extend(tracker.acknowledge(1, "alice", 150));
        changes.extend(tracker.apply_findings(vec![finding("2 of 64")], 160));
        store.put_alerts(changes.iter().map(|change| change.alert().clone()).collect()).await.unwrap();
        let (open, next) = store.open_alerts().await.unwrap();
        assert_eq!((&open, next), (&tracker.open_alerts(), 2), "a console that starts goes on with what was open");

        let resolved = tracker.apply_findings(Vec::new(), 200);
        store.put_alerts(resolved.iter().map(|change| change.alert().clone()).collect()).await.unwrap();
        assert_eq!(store.open_alerts().await.unwrap(), (Vec::new(), 2));
        let history = store.alerts(10).await.unwrap();
        assert_eq!((history.len(), history[0].finding.text.as_str()), (1, "2 of 64"));
        assert_eq!((history[0].state(), history[0].resolved_at_ms), ("resolved", Some(200)));
        assert_eq!(history[0].acknowledged, Some(("alice".into(), 150)));
    }

    #[tokio::test]
    async fn the_history_includes_old_open_alerts() {
        let store = Store::in_memory();
        let alert = |id, resolved_at_ms| {
            let rule = Rule::Degraded;
            let severity = Severity::Warning;
            let finding = Finding { rule, object: "pool a".into(), severity, text: String::new() };
            Alert { id, finding, raised_at_ms: id, acknowledged: None, resolved_at_ms }
        };
        store.put_alerts((1..=9).map(|id| alert(id, (id != 2).then_some(10))).collect()).await.unwrap();
        let ids: Vec<_> = store.alerts(3).await.unwrap().into_iter().map(|alert| alert.id).collect();
        assert_eq!(ids, [9, 8, 7, 2]);
    }
}
