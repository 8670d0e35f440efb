//! Persisted sessions, so that users stay logged in across a console restart. Only the cookie's hash is stored.

use rusqlite::params;

use super::{Store, StoreError, signed, unsigned};

/// A user's login session as stored in the console's database.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SessionRow {
    pub(crate) hash: [u8; 32],
    pub(crate) user: String,
    pub(crate) role: i32,
    pub(crate) csrf: String,
    pub(crate) access_token: String,
    pub(crate) access_until_ms: u64,
    pub(crate) refresh_token: String,
    pub(crate) seen_at_ms: u64,
}

impl Store {
    pub(crate) async fn sessions(&self) -> Result<Vec<SessionRow>, StoreError> {
        self.run(|connection| {
            let mut statement = connection.prepare("SELECT * FROM sessions")?;
            let rows = statement.query_map([], |row| {
                Ok(SessionRow {
                    hash: row.get("hash")?,
                    user: row.get("user")?,
                    role: row.get("role")?,
                    csrf: row.get("csrf")?,
                    access_token: row.get("access_token")?,
                    access_until_ms: unsigned(row.get("access_until_ms")?),
                    refresh_token: row.get("refresh_token")?,
                    seen_at_ms: unsigned(row.get("seen_at_ms")?),
                })
            })?;
            rows.collect()
        })
        .await
    }

    pub(crate) async fn put_session(&self, row: SessionRow) -> Result<(), StoreError> {
        self.run(move |connection| {
            let sql = "INSERT OR REPLACE INTO sessions
                (hash, user, role, csrf, access_token, access_until_ms, refresh_token, seen_at_ms)
                VALUES (?, ?, ?, ?, ?, ?, ?, ?)";
            let values = params![
                row.hash,
                row.user,
                row.role,
                row.csrf,
                row.access_token,
                signed(row.access_until_ms),
                row.refresh_token,
                signed(row.seen_at_ms),
            ];
            connection.execute(sql, values).map(drop)
        })
        .await
    }

    pub(crate) async fn delete_session(&self, hash: [u8; 32]) -> Result<(), StoreError> {
        self.run(move |connection| connection.execute("DELETE FROM sessions WHERE hash = ?", [hash]).map(drop)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_is_stored_until_it_is_deleted() {
        let store = Store::in_memory();
        let row = SessionRow {
            hash: [7; 32],
            user: "alice".into(),
            role: 2,
            csrf: "c".into(),
            access_token: "a".into(),
            access_until_ms: 9,
            refresh_token: "r".into(),
            seen_at_ms: 5,
        };
        store.put_session(row.clone()).await.unwrap();
        assert!(store.sessions().await.unwrap() == [row]);
        store.delete_session([7; 32]).await.unwrap();
        assert!(store.sessions().await.unwrap().is_empty());
    }
}
