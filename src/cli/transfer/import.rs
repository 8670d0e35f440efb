//! `pflex volume import`: creates a volume from exported streams or a raw image.
//!
//! The data goes into a temporary volume, which is renamed once all input has been read and verified. That volume is
//! deleted after a failure, or after a crash by the next import of the same name. Each stream ends in a snapshot
//! labelled with its origin, by which a later incremental import finds its base.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::registration::is_legal_name;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self, Access, EntityKind, Volume},
};

use super::{
    FRESH, Format,
    client::{Client, ClientArgs},
    export::origin,
    export_format::Origin,
    input_files::{self, ExportFile},
    leftovers::{self, PREFIX},
    raw_image::RawImage,
    raw_import,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_size,
    },
    cli::{help::name_completion::NameKind, snapshot, volume::new_key},
    connection::session::Session,
    host::nbd_client::{BATCH, Disk},
    terminal::progress::{Progress, Unit},
};

/// How often to check whether the servers have flattened the imported volume.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// The name of the new volume.
    #[arg(value_parser = parse_name)]
    name: String,
    /// The export files, each incremental to the previous one, or one raw image or block device; `-` is standard input.
    #[arg(default_value = "-")]
    files: Vec<PathBuf>,
    /// The format to read.
    #[arg(long, value_enum, default_value_t = Format::Pflex)]
    format: Format,
    /// The exact length of a raw image. The import fails if it is shorter or longer, as after a broken pipe.
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Import a raw image even if it begins like another format, such as qcow2.
    #[arg(long)]
    force: bool,
    /// The pool [default: default]. If the first file is incremental, the volume is created in the pool of its base.
    #[arg(long, add = NameKind::Pools.candidates())]
    pool: Option<String>,
    /// Encrypt the volume, as `volume create` does. If the first file is incremental, the base's key is used.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

enum Input {
    Exports(Vec<ExportFile>),
    Raw(Box<RawImage>),
}

pub(in crate::cli) async fn run(args: Args, session: &Session) -> Result<Volume, Failure> {
    let Args { name, files, format, size, force, pool, key_file, client } = args;
    let input = match (format, files.as_slice()) {
        (Format::Raw, [file]) => Input::Raw(Box::new(RawImage::open(file, &name, size, force)?)),
        (Format::Raw, _) => return Err(Failure::new(Exit::Usage, "a raw import takes one file")),
        (Format::Pflex, _) if size.is_some() || force => {
            return Err(Failure::new(Exit::Usage, "--size and --force are for raw images").remedy("give --format raw"));
        }
        (Format::Pflex, _) => Input::Exports(input_files::read(files, &name).await?),
    };
    let client = Client::choose(session, client).await?;
    leftovers::remove_abandoned(session, &name).await?;
    let volume = create(session, &input, pool, key_file.as_deref()).await?;
    let mut is_complete = false;
    let import = async {
        mark(session, &volume, |it| it.import_target = Some(name.clone())).await?;
        leftovers::yield_to_earlier(session, &name, &volume).await?;
        match input {
            Input::Exports(chain) => write_chain(session, &client, volume.clone(), chain).await?,
            Input::Raw(image) => raw_import::write(session, &client, volume.clone(), *image).await?,
        }
        is_complete = true;
        let request = pb::RenameRequest { request: None, name: by_id(volume.id), new_name: name.clone() };
        let renamed = session.change(&format!("import volume {name}"), Admin::rename_volume, request).await;
        // Remove the "unfinished import" mark even if the rename failed: the data is complete, so the next import must
        // not delete this volume.
        let unmarked = mark(session, &volume, |it| it.import_target = Some(String::new())).await;
        if let Err(failure) = unmarked {
            eprintln!("warning: {failure}");
        }
        renamed
    };
    match client.while_mapped(&volume, Access::ReadWrite, import).await {
        Ok(imported) => {
            eprintln!("imported {name}");
            // Fetch the volume again, because the MDM's reply to the rename still lists the import's temporary mapping.
            Ok(leftovers::find(session, imported.id).await.ok().flatten().unwrap_or(imported))
        }
        Err(failure) if is_complete => {
            Err(failure.add_remedy(Some(format!("the data is in volume {} ({})", by_id(volume.id), volume.name))))
        }
        Err(failure) => Err(failure.add_remedy(Some(match leftovers::discard(session, volume.id).await {
            Ok(()) => "nothing was imported".to_owned(),
            Err(_) => format!("volume {} is left over until the next import of {name}", volume.name),
        }))),
    }
}

/// Validates the new volume's name up front; the MDM would reject it only after all data was copied.
fn parse_name(text: &str) -> Result<String, &'static str> {
    is_legal_name(text).then(|| text.to_owned()).ok_or("a volume name has 1 to 63 letters, digits, `.`, `_` or `-`")
}

/// Creates the temporary volume: empty, or a clone of the base snapshot for an incremental export.
async fn create(
    session: &Session,
    input: &Input,
    pool: Option<String>,
    key_file: Option<&Path>,
) -> Result<Volume, Failure> {
    let name = format!("{PREFIX}{:08x}", rand::random::<u32>());
    let what = "create the temporary volume for the import";
    let (header, size_bytes) = match input {
        Input::Exports(chain) => (Some(&chain[0].header), chain[0].header.size_bytes),
        Input::Raw(image) => (None, raw_import::initial_size(image)),
    };
    if let Some(base) = header.and_then(|header| header.since.as_ref()) {
        if pool.is_some() || key_file.is_some() {
            return Err(Failure::new(Exit::Usage, "an incremental import uses the pool and key of its base snapshot")
                .remedy("leave out --pool and --key-file"));
        }
        let source = by_id(find_base(session, base).await?.id);
        return session.change(what, Admin::clone_volume, pb::CloneVolumeRequest { request: None, source, name }).await;
    }
    if let Some(header) = header.filter(|header| header.encrypted && key_file.is_none()) {
        eprintln!("warning: {} was encrypted; without --key-file the new volume is not", header.snapshot.name);
    }
    let pool = pool.unwrap_or_else(|| "default".to_owned());
    let wrapped_key = key_file.map(new_key).transpose()?.unwrap_or_default();
    let request = pb::CreateVolumeRequest { name, pool, size_bytes, wrapped_key, ..Default::default() };
    session.change(what, Admin::create_volume, request).await
}

/// Finds the base snapshot of an incremental export, or its newest imported copy. A snapshot that was made writable may
/// have changed and is skipped. So is one of another project than the caller's, because that would get the clone.
async fn find_base(session: &Session, base: &Origin) -> Result<Volume, Failure> {
    let imported = volumes_where(session, |it| it.import_origin.as_ref() == Some(&base.id)).await?;
    let fits =
        |snapshot: &Volume| snapshot.frozen && (imported.contains(&snapshot.id) || origin(snapshot).id == base.id);
    let project = session.confinement("find the base snapshot").await?.map(|(_, project)| project).unwrap_or_default();
    let all = snapshot::list(session, FRESH, "", None).await?.into_iter().filter(fits);
    let (own, foreign): (Vec<_>, Vec<_>) = all.partition(|snapshot| snapshot.project == project);
    if let ([], [other, ..]) = (own.as_slice(), foreign.as_slice()) {
        let why = format!("the export is incremental to {}, which only project {} has", base.name, other.project);
        return Err(Failure::new(Exit::Conflict, why)
            .remedy("import it with that project's key, or name the base's export file before this one"));
    }
    // Prefer the snapshot of a finished import: those of a running one may be deleted at any moment.
    own.into_iter().max_by_key(|snapshot| !snapshot.name.starts_with(PREFIX)).ok_or_else(|| {
        Failure::new(
            Exit::Conflict,
            format!("the export is incremental to {}, which this cluster does not have as a snapshot", base.name),
        )
        .remedy("import that snapshot first, or name its export file before this one")
    })
}

pub(super) async fn resize(session: &Session, volume: &mut Volume, size_bytes: u64) -> Result<(), Failure> {
    let name = by_id(volume.id);
    let what = "resize the imported volume";
    if size_bytes < volume.size_bytes {
        let request = pb::ShrinkVolumeRequest { request: None, volume: name, size_bytes, discard_data: true };
        *volume = session.change(what, Admin::shrink_volume, request).await?;
    } else if size_bytes > volume.size_bytes {
        *volume = session
            .change(what, Admin::grow_volume, pb::ResizeVolumeRequest { request: None, name, size_bytes })
            .await?;
    }
    Ok(())
}

/// Writes all export files into the volume. It stays open between files, so that other imports see this one is running.
async fn write_chain(
    session: &Session,
    client: &Client<'_>,
    mut volume: Volume,
    chain: Vec<ExportFile>,
) -> Result<(), Failure> {
    let mut disk = client.open(&volume, None).await?;
    let total: Option<u64> = chain.iter().map(ExportFile::length).sum();
    let mut earlier_bytes = 0;
    for mut link in chain {
        if link.header.size_bytes != volume.size_bytes {
            resize(session, &mut volume, link.header.size_bytes).await?;
            disk = client.open(&volume, None).await?;
        }
        // Each file has its own bar, because the steps between two files may print messages.
        let mut progress = Progress::new("import", Unit::Bytes);
        progress.set(earlier_bytes, total);
        let length = write(client, &mut disk, &mut link, |read| progress.set(earlier_bytes + read, total)).await?;
        earlier_bytes += length;
        drop(progress);
        if link.keeps_snapshot {
            let taken = take_snapshot(session, &volume, &link).await?;
            mark(session, &taken, |it| it.import_origin = Some(link.header.snapshot.id.clone())).await?;
        }
    }
    Ok(())
}

/// Writes one export file into the volume and returns the file's length. Calls `on_read` with the bytes read so far.
async fn write(
    client: &Client<'_>,
    disk: &mut Disk,
    link: &mut ExportFile,
    mut on_read: impl FnMut(u64),
) -> Result<u64, Failure> {
    let unwritten = |error| client.failure(error);
    let mut reader = link.records().await?;
    let mut batch = Vec::new();
    while let Some(record) = reader.next().await.map_err(|error| Failure::io(&link.what, error))? {
        on_read(reader.position());
        batch.push(record);
        if batch.len() == BATCH {
            disk.write(&std::mem::take(&mut batch)).await.map_err(unwritten)?;
        }
    }
    disk.write(&batch).await.map_err(unwritten)?;
    disk.flush().await.map_err(unwritten)?;
    Ok(reader.position())
}

/// Snapshots the volume after one export file was applied. A clone inherits the snapshot layers of all earlier imports,
/// so it is flattened when they reach the limit.
async fn take_snapshot(session: &Session, volume: &Volume, link: &ExportFile) -> Result<Volume, Failure> {
    let targets = vec![pb::SnapshotTarget { volume: by_id(volume.id), name: link.snapshot_name().to_owned() }];
    let request = pb::CreateSnapshotsRequest { targets, ..Default::default() };
    let take = async || session.change(&link.what, Admin::create_snapshots, request.clone()).await;
    let taken = loop {
        let failure = match take().await {
            Ok(taken) => break taken,
            Err(failure) => failure,
        };
        let cause = failure.refusal_cause();
        if cause == pb::ErrorCause::Flattening && is_tree_moving(session, volume).await? {
            eprintln!("waiting for a flatten that makes room in the volume's tree; see `pflex volume moves`");
        } else if matches!(cause, pb::ErrorCause::ChainTooLong | pb::ErrorCause::Flattening) {
            eprintln!("the base snapshot has too many ancestors; copying the shared data into the new volume");
            flatten(session, volume).await?;
            break take().await?;
        } else {
            return Err(failure);
        }
    };
    Ok(taken.snapshots.into_iter().next().unwrap_or_default())
}

/// Returns whether a volume of the same tree is being moved or flattened.
async fn is_tree_moving(session: &Session, volume: &Volume) -> Result<bool, Failure> {
    let what = "list the volume moves";
    let request = pb::ShowMoveRequest { volume: by_id(volume.id) };
    let tree_of = |shown: pb::ShowMoveReply| shown.volume.map(|it| it.vtree_id);
    let tree = tree_of(mdm_read!(session, what, FRESH, Relocation.show_move(request.clone()))?);
    let moves = mdm_read!(session, what, FRESH, Relocation.list_moves(pb::ListMovesRequest::default()))?.moves;
    Ok(moves.into_iter().any(|it| tree_of(it) == tree))
}

/// Copies the data that a clone shares with its base into the clone, and waits until the servers finish or abort.
async fn flatten(session: &Session, volume: &Volume) -> Result<(), Failure> {
    let what = "flatten the imported volume";
    let volume = by_id(volume.id);
    let request = pb::MoveVolumeRequest { volume: volume.clone(), ..Default::default() };
    session.change(what, Admin::move_volume, request).await?;
    let request = pb::ShowMoveRequest { volume };
    let mut progress = Progress::new("flatten", Unit::Bytes);
    while let Some(moving) = mdm_read!(session, what, FRESH, Relocation.show_move(request.clone()))?.moving {
        progress.set(moving.copied_bytes, None);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn mark(session: &Session, volume: &Volume, set: impl FnOnce(&mut pb::Attributes)) -> Result<(), Failure> {
    let mut change = pb::Attributes::default();
    let what = format!("record the import of {}", volume.name);
    set(&mut change);
    session
        .leader()
        .await?
        .set_attributes(EntityKind::Volume, volume.id, change)
        .await
        .map_err(session.unchanged(&what))
}

/// The ids of the volumes whose attributes match.
pub(super) async fn volumes_where(
    session: &Session,
    matches: impl Fn(&pb::Attributes) -> bool,
) -> Result<Vec<u64>, Failure> {
    let rows =
        session.leader().await?.properties(EntityKind::Volume, "").await.map_err(session.failed("list imports"))?.rows;
    Ok(rows.iter().filter(|row| row.attributes.as_ref().is_some_and(&matches)).map(|row| row.id).collect())
}
