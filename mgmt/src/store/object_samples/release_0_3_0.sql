-- A sample of mgmt.db as release 0.3.0 wrote it.
CREATE TABLE sessions (
    hash BLOB PRIMARY KEY,
    user TEXT NOT NULL,
    role INTEGER NOT NULL,
    csrf TEXT NOT NULL,
    access_token TEXT NOT NULL,
    access_until_ms INTEGER NOT NULL,
    refresh_token TEXT NOT NULL,
    seen_at_ms INTEGER NOT NULL
) WITHOUT ROWID;

CREATE TABLE alerts (
    id INTEGER PRIMARY KEY,
    rule TEXT NOT NULL,
    object TEXT NOT NULL,
    severity TEXT NOT NULL,
    text TEXT NOT NULL,
    raised_at_ms INTEGER NOT NULL,
    acknowledged_by TEXT,
    acknowledged_at_ms INTEGER,
    resolved_at_ms INTEGER
);
CREATE INDEX open_alerts ON alerts (id) WHERE resolved_at_ms IS NULL;

CREATE TABLE samples (
    span_s INTEGER NOT NULL,
    metric INTEGER NOT NULL,
    at_s INTEGER NOT NULL,
    mean REAL NOT NULL,
    most REAL NOT NULL,
    PRIMARY KEY (span_s, metric, at_s)
) WITHOUT ROWID;

CREATE TABLE settings (
    key TEXT PRIMARY KEY,
    value TEXT NOT NULL
) WITHOUT ROWID;

INSERT INTO alerts VALUES (7, 'server-down', 'sds sds2', 'warning', 'is down', 1000, 'alice', 2000, NULL);
INSERT INTO samples VALUES (10, 8, 6000, 4096.0, 4096.0);
INSERT INTO settings VALUES ('webhook', 'kept');
PRAGMA user_version = 1;
