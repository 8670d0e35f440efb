CREATE TABLE IF NOT EXISTS object_samples (
    span_s INTEGER NOT NULL,
    at_s INTEGER NOT NULL,
    shard INTEGER NOT NULL,
    entries BLOB NOT NULL,          -- see mod.rs
    UNIQUE (span_s, at_s, shard)
);
