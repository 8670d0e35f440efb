//! Tests of the whole repository.

mod chains;
mod damage;
mod deletion;
mod directory;
mod listing;
mod resume;
mod s3;
mod simulation;

use std::sync::Arc;

use futures::{StreamExt as _, stream};

use crate::{BackupReader, Cleanup, Repository, Sink};

/// Compiles only if callers can spawn every operation.
#[expect(dead_code, reason = "the compiler runs this test")]
fn futures_are_send(repository: Repository, reader: BackupReader, sink: Arc<dyn Sink>) {
    tokio::spawn(async move {
        let backup = Default::default();
        let cleanup = Cleanup::default();
        repository.check().await?;
        repository.list(&Default::default()).await?;
        repository.backup(&backup, 0, Vec::new(), &|_| {}).await?;
        repository.backup_metadata(&backup, 0, stream::empty().boxed(), &|_| {}).await?;
        repository.open_backup("").await?;
        repository.delete("", &cleanup).await?;
        repository.prune(&backup, &Default::default(), &cleanup).await?;
        reader.restore("", sink.clone(), 0, &|_| {}).await?;
        reader.restore_metadata(sink, &|_| {}).await?;
        reader.verify(Default::default(), None, &|_| {}).await
    });
}
