//! `pflex volume import`: a new volume from exported streams.
//!
//! The data goes into a volume with a temporary name, which is renamed when every stream has proved to be right. After a failure
//! that volume is deleted; after a crash, by the next import under the same name. Each stream ends in a snapshot that is labelled
//! with the one it was exported from, and by that label a later difference finds its base.

use std::path::{Path, PathBuf};

use pflex_common::registration::is_legal_name;
use pflex_proto::{
    pb::{
        self, Access, EntityKind, Volume, admin_client::AdminClient, properties_client::PropertiesClient,
        snapshots_client::SnapshotsClient,
    },
    reference::by_id,
};
use tokio::io::{AsyncRead, BufReader};

use super::{
    FRESH, Progress,
    access::{Client, ClientArgs, unmap},
    export::origin,
    interruptible,
    nbd::BATCH,
    stream::{Header, MAX_RECORD, Origin, Reader},
};
use crate::{
    cli::{complete::Of, names::all, snapshot, volume::new_key},
    client::{Session, ask, change},
    error::{Exit, Failure},
};

/// On a snapshot: the [`Origin::id`] of its stream.
const ORIGIN_LABEL: &str = "import.origin";
/// On a temporary volume: the name that it is to get.
const TARGET_LABEL: &str = "import.as";
const TEMPORARY: &str = "importing-";

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// The new volume.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Exports, each a difference to the one before; `-` is the standard input.
    #[arg(default_value = "-")]
    files: Vec<PathBuf>,
    /// Where its space comes from [default: default]. A volume that begins with a difference is in the pool of its base.
    #[arg(long, add = Of::Pools.candidates())]
    pool: Option<String>,
    /// Encrypt it, as `volume create` does. A volume that begins with a difference has the key of its base.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

/// A stream whose header was read.
struct Source {
    what: String,
    header: Header,
    reader: Reader<BufReader<Box<dyn AsyncRead + Unpin>>>,
}

pub(in crate::cli) async fn run(args: Args, session: &Session) -> Result<Volume, Failure> {
    let Args { name, files, pool, key_file, client } = args;
    let sources = open_all(&files).await?;
    let client = Client::choose(session, client).await?;
    prepare(session, &name).await?;
    let mut volume = create(session, &sources[0].header, pool, key_file.as_deref()).await?;
    let filled = interruptible(async {
        label(session, &volume, TARGET_LABEL, &name).await?;
        volume = client.map(&volume, Access::ReadWrite).await?;
        for source in sources {
            resize(session, &mut volume, source.header.size_bytes).await?;
            apply(session, &client, &volume, source).await?;
        }
        unmap_all(session, &mut volume).await
    });
    let renamed = match filled.await {
        Ok(()) => {
            let request = pb::RenameRequest { request: None, name: by_id(volume.id), new_name: name.clone() };
            // From here on the data is whole, and worth keeping under any name.
            let kept = |failure: Failure| failure.also(Some(format!("the data is in volume {}", volume.name)));
            label(session, &volume, TARGET_LABEL, "").await.map_err(kept)?;
            change!(session, &format!("import volume {name}"), AdminClient.rename_volume(request)).map_err(kept)
        }
        Err(failure) => Err(failure.also(Some(match discard(session, &mut volume).await {
            Ok(()) => "nothing was imported".to_owned(),
            Err(_) => format!("volume {} is left over until the next import of {name}", volume.name),
        }))),
    };
    renamed.inspect(|_| eprintln!("imported {name}"))
}

/// The MDM would refuse a wrong name only after all data was copied.
fn parse_name(text: &str) -> Result<String, &'static str> {
    is_legal_name(text).then(|| text.to_owned()).ok_or("a name has 1 to 63 letters, digits, `.`, `_` or `-`")
}

/// At least one, and each continues the one before.
async fn open_all(files: &[PathBuf]) -> Result<Vec<Source>, Failure> {
    let mut sources: Vec<Source> = Vec::new();
    for path in files {
        let is_stdin = path == Path::new("-");
        let what = if is_stdin { "import the standard input".to_owned() } else { format!("import {}", path.display()) };
        let failed = |error| Failure::io(&what, error);
        let input: Box<dyn AsyncRead + Unpin> = match is_stdin {
            true => Box::new(tokio::io::stdin()),
            false => Box::new(tokio::fs::File::open(path).await.map_err(failed)?),
        };
        let (reader, header) =
            Reader::begin(BufReader::with_capacity(MAX_RECORD as usize, input)).await.map_err(failed)?;
        if let Some(before) = sources.last().map(|source| &source.header.snapshot)
            && header.since.as_ref().is_none_or(|base| base.id != before.id)
        {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{what}: it is no difference to {}, which comes before it", before.name),
            )
            .remedy("name all files of the chain, the oldest first"));
        }
        sources.push(Source { what, header, reader });
    }
    Ok(sources)
}

/// Refuses a name that is taken before any data is copied, and removes what an import that crashed has left.
async fn prepare(session: &Session, name: &str) -> Result<(), Failure> {
    let volumes = ask!(session, "list volumes", FRESH, AdminClient.list_volumes(all(FRESH)))?.volumes;
    if let Some(taken) = volumes.iter().find(|volume| volume.name.split('@').next() == Some(name)) {
        return Err(Failure::new(Exit::Conflict, format!("import volume {name}: {} exists", taken.name))
            .remedy("an import makes a new volume, so choose another name"));
    }
    let unfinished = labelled(session, TARGET_LABEL, name).await?;
    for mut volume in volumes.into_iter().filter(|it| unfinished.contains(&it.id) && it.name.starts_with(TEMPORARY)) {
        eprintln!("deleting {}, an unfinished import of {name}", volume.name);
        discard(session, &mut volume).await?;
    }
    Ok(())
}

/// An empty volume, or a clone of the base.
async fn create(
    session: &Session,
    header: &Header,
    pool: Option<String>,
    key_file: Option<&Path>,
) -> Result<Volume, Failure> {
    let (name, what) = (format!("{TEMPORARY}{:08x}", rand::random::<u32>()), "make the volume to import into");
    if let Some(base) = &header.since {
        if pool.is_some() || key_file.is_some() {
            return Err(Failure::new(Exit::Usage, "a difference has the pool and key of its base")
                .remedy("leave out --pool and --key-file"));
        }
        let source = by_id(find_base(session, base).await?.id);
        return change!(
            session,
            what,
            SnapshotsClient.clone_volume(pb::CloneVolumeRequest { request: None, source, name })
        );
    }
    if header.encrypted && key_file.is_none() {
        eprintln!("warning: {} was encrypted; without --key-file the new volume is not", header.snapshot.name);
    }
    let (pool, wrapped_key) =
        (pool.unwrap_or_else(|| "default".to_owned()), key_file.map(new_key).transpose()?.unwrap_or_default());
    let request =
        pb::CreateVolumeRequest { name, pool, size_bytes: header.size_bytes, wrapped_key, ..Default::default() };
    change!(session, what, AdminClient.create_volume(request))
}

/// The newest import of a snapshot, or that snapshot itself. One that was made writable may have changed.
async fn find_base(session: &Session, base: &Origin) -> Result<Volume, Failure> {
    let imported = labelled(session, ORIGIN_LABEL, &base.id).await?;
    let fits =
        |snapshot: &Volume| snapshot.frozen && (imported.contains(&snapshot.id) || origin(snapshot).id == base.id);
    snapshot::list(session, FRESH, "", None).await?.into_iter().rfind(fits).ok_or_else(|| {
        Failure::new(
            Exit::Conflict,
            format!("the export is a difference to {}, which this cluster does not have", base.name),
        )
        .remedy("import that first, or name its file before this one")
    })
}

async fn resize(session: &Session, volume: &mut Volume, size_bytes: u64) -> Result<(), Failure> {
    let (name, what) = (by_id(volume.id), "resize the imported volume");
    if size_bytes < volume.size_bytes {
        let request = pb::ShrinkVolumeRequest { request: None, volume: name, size_bytes, discard_data: true };
        *volume = change!(session, what, SnapshotsClient.shrink(request))?;
    } else if size_bytes > volume.size_bytes {
        *volume = change!(
            session,
            what,
            AdminClient.resize_volume(pb::ResizeVolumeRequest { request: None, name, size_bytes })
        )?;
    }
    Ok(())
}

/// Writes one stream, and takes its snapshot.
async fn apply(session: &Session, client: &Client<'_>, volume: &Volume, source: Source) -> Result<(), Failure> {
    let Source { what, header, mut reader } = source;
    let unwritten = |error| client.failure(error);
    let (mut disk, mut batch, mut progress) =
        (client.open(volume, None).await?, Vec::new(), Progress::new(header.size_bytes));
    while let Some(record) = reader.next().await.map_err(|error| Failure::io(&what, error))? {
        progress.reached(record.offset);
        batch.push(record);
        if batch.len() == BATCH {
            disk.write(&std::mem::take(&mut batch)).await.map_err(unwritten)?;
        }
    }
    disk.write(&batch).await.map_err(unwritten)?;
    disk.flush().await.map_err(unwritten)?;
    let name = header.snapshot.name.rsplit('@').next().unwrap_or_default().to_owned();
    // Backups that rotate their names have the same one several times in a chain. The newest counts.
    let earlier = snapshot::list(session, FRESH, &by_id(volume.id), None).await?;
    delete_snapshots(session, earlier.iter().filter(|it| it.name.rsplit('@').next() == Some(&name))).await?;
    let targets = vec![pb::SnapshotTarget { volume: by_id(volume.id), name }];
    let taken =
        change!(session, &what, SnapshotsClient.create(pb::CreateSnapshotsRequest { targets, ..Default::default() }))?;
    label(session, &taken.snapshots.into_iter().next().unwrap_or_default(), ORIGIN_LABEL, &header.snapshot.id).await
}

async fn discard(session: &Session, volume: &mut Volume) -> Result<(), Failure> {
    unmap_all(session, volume).await?;
    delete_snapshots(session, snapshot::list(session, FRESH, &by_id(volume.id), None).await?.iter()).await?;
    let request = pb::DeleteRequest { request: None, name: by_id(volume.id) };
    change!(session, &format!("delete volume {}", volume.name), AdminClient.delete_volume(request)).map(drop)
}

async fn delete_snapshots(session: &Session, snapshots: impl Iterator<Item = &Volume>) -> Result<(), Failure> {
    let request =
        pb::DeleteSnapshotsRequest { snapshots: snapshots.map(|it| by_id(it.id)).collect(), ..Default::default() };
    change!(session, "delete imported snapshots", SnapshotsClient.delete(request)).map(drop)
}

async fn unmap_all(session: &Session, volume: &mut Volume) -> Result<(), Failure> {
    while let Some(mapping) = volume.mappings.pop() {
        unmap(session, volume, mapping.sdc_id).await?;
    }
    Ok(())
}

async fn label(session: &Session, volume: &Volume, key: &str, value: &str) -> Result<(), Failure> {
    let labels = [(key.to_owned(), value.to_owned())].into();
    let request =
        pb::SetLabelsRequest { request: None, kind: EntityKind::Volume.into(), name: by_id(volume.id), labels };
    change!(session, &format!("label {}", volume.name), PropertiesClient.set_labels(request)).map(drop)
}

/// The ids of the volumes with this label.
async fn labelled(session: &Session, key: &str, value: &str) -> Result<Vec<u64>, Failure> {
    let request = pb::ListPropertiesRequest { kind: EntityKind::Volume.into(), ..Default::default() };
    let rows = ask!(session, "list labels", FRESH, PropertiesClient.list(request))?.rows;
    Ok(rows.iter().filter(|row| row.labels.get(key).is_some_and(|found| found == value)).map(|row| row.id).collect())
}
