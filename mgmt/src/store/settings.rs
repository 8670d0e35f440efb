//! The console's settings, such as its copy of the notification channels, as key-value pairs.

use rusqlite::OptionalExtension as _;

use super::{Store, StoreError};

impl Store {
    pub(crate) async fn setting(&self, key: &'static str) -> Result<Option<String>, StoreError> {
        self.run(move |connection| {
            connection.query_row("SELECT value FROM settings WHERE key = ?", [key], |row| row.get(0)).optional()
        })
        .await
    }

    pub(crate) async fn put_setting(&self, key: &'static str, value: String) -> Result<(), StoreError> {
        self.run(move |connection| {
            connection.execute("INSERT OR REPLACE INTO settings (key, value) VALUES (?, ?)", (key, value)).map(drop)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_setting_keeps_its_last_value() {
        let store = Store::in_memory();
        assert_eq!(store.setting("webhook").await.unwrap(), None);
        for value in ["a", "b"] {
            store.put_setting("webhook", value.into()).await.unwrap();
        }
        assert_eq!(store.setting("webhook").await.unwrap().as_deref(), Some("b"));
    }
}
