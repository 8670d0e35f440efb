//! `pflex volume export`: writes a snapshot as a stream or raw image, or its changes since another one as a stream.

use std::{
    fs::File,
    io::{self, IsTerminal as _},
    os::{fd::AsFd as _, unix::fs::FileTypeExt as _},
    path::{Path, PathBuf},
};

use pflex_admin::{mdm_read, pg::replicas};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{ListPgsRequest, Pg, Volume},
};
use tokio::io::{AsyncWrite, BufWriter};

use super::{
    FRESH, Format,
    client::{Client, ClientArgs},
    export_format::{self, Header, MAX_RECORD, Origin, Writer},
    extent_reader::ExtentReader,
    find_base_snapshot,
    partial_file::PartialFile,
    raw_export::{self, Zeros},
    read_only_snapshot,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    cli::{help::name_completion::NameKind, volume},
    connection::{
        lists::{expect_one, list_named},
        session::Session,
    },
    host::nbd_client::Disk,
    terminal::progress::{Progress, Unit},
};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// With --replicas-of, this may also be a volume.
    #[arg(add = NameKind::Snapshots.candidates())]
    snapshot: String,
    /// The file to create; it appears only when complete. `-` is standard output. A raw image can also go to a block
    /// device.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Export only the changes since this snapshot.
    #[arg(long, value_name = "SNAPSHOT", add = NameKind::Snapshots.candidates())]
    since: Option<String>,
    /// The format to write [default: pflex].
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Write a raw image of what this server's replicas hold; a chunk that it lacks comes from the primary. Unmount a
    /// volume first.
    #[arg(long, value_name = "SERVER", conflicts_with = "since", add = NameKind::Servers.candidates())]
    replicas_of: Option<String>,
    /// Overwrite a block device without asking for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: Args, session: &Session) -> Result<(), Failure> {
    let to_stdout = args.file == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::new(Exit::Usage, "refusing to write an export to a terminal: it is binary volume data")
            .remedy("name a file, or use a pipe"));
    }
    if args.replicas_of.is_some() && args.format.is_some_and(|format| format != Format::Raw) {
        return Err(Failure::new(Exit::Usage, "one server's replicas are exported only as a raw image")
            .remedy("leave out --format"));
    }
    let is_raw = args.format == Some(Format::Raw) || args.replicas_of.is_some();
    if is_raw && args.since.is_some() {
        return Err(Failure::new(Exit::Usage, "a raw image cannot hold only the changes since another snapshot")
            .remedy("leave out --since or --format raw"));
    }
    let to_device = is_raw && !to_stdout && args.file.metadata().is_ok_and(|it| it.file_type().is_block_device());
    if !to_stdout && !to_device && args.file.exists() {
        return Err(Failure::new(
            Exit::Conflict,
            format!("{} exists; a volume export never overwrites a file", args.file.display()),
        )
        .remedy("name a new file"));
    }
    let snapshot = match args.replicas_of {
        Some(_) => volume::find(session, FRESH, "export", &args.snapshot).await?,
        None => read_only_snapshot(session, &args.snapshot).await?,
    };
    let base = match &args.since {
        Some(name) => Some(find_base_snapshot(session, &snapshot, name).await?),
        None => None,
    };
    if let Some(base) = base.as_ref().filter(|base| base.is_rewritten) {
        let what = format!("a choice of replica or a data loss may have changed {} since its export", base.name);
        return Err(Failure::new(Exit::Conflict, what).remedy("export a new snapshot without --since"));
    }
    let size_bytes = snapshot.size_bytes;
    let encrypted = !snapshot.wrapped_key.is_empty();
    let header = Header { snapshot: origin(&snapshot), since: base.as_ref().map(origin), size_bytes, encrypted };
    if encrypted {
        eprintln!(
            "warning: {} is encrypted, and its export is not: the output holds the data in plain text",
            snapshot.name
        );
    }
    if !is_raw && args.format.is_none() && args.file.extension().is_some_and(|it| it == "img" || it == "raw") {
        eprintln!("warning: {} will be a pflex export; for a raw disk image give --format raw", args.file.display());
    }
    let mut client = Client::choose(session, args.client).await?;
    if let Some(server) = &args.replicas_of {
        client.replicas_of = Some(check_replicas(session, &snapshot, server).await?);
    }
    let device = to_device.then(|| raw_export::open_device(&args.file, size_bytes, args.yes)).transpose()?;
    let failed = |error| Failure::io(format!("write {}", args.file.display()), error);
    let export = async |disk: &mut Disk| {
        let mut write = async |output: &File, zeros| {
            let output = output.try_clone().map_err(failed)?;
            match is_raw {
                true => raw_export::copy(&client, disk, output, zeros).await,
                false => copy(&client, disk, &header, &mut tokio::fs::File::from_std(output)).await,
            }
        };
        if to_stdout {
            let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
            return write(&stdout, Zeros::Written).await;
        }
        if let Some(device) = device {
            let bytes = write(&device, Zeros::Written).await?;
            return sync(device).await.map(|()| bytes).map_err(failed);
        }
        let partial = PartialFile::create("pflex-export.", &args.file).map_err(failed)?;
        let bytes = write(partial.file(), Zeros::Holes).await?;
        partial.finish().await.map(|()| bytes).map_err(failed)
    };
    let exported = client.with_snapshot(&snapshot, base.as_ref(), export).await;
    let incomplete = to_device.then(|| format!("{} may hold an incomplete image", args.file.display()));
    let bytes = exported.map_err(|failure| failure.add_remedy(incomplete))?;
    eprintln!("exported {} with {} of data", snapshot.name, format_size(bytes));
    if let Some(server) = &args.replicas_of {
        check_replicas(session, &snapshot, server).await?;
    }
    Ok(())
}

/// Returns the server's name, and warns if the primaries must stand in for replicas that it has.
async fn check_replicas(session: &Session, volume: &Volume, server: &str) -> Result<String, Failure> {
    let servers = mdm_read!(session, "find the server", FRESH, Admin.list_sds(list_named(FRESH, server)))?.sds;
    let row = expect_one(servers, "sds", server)?;
    let request = ListPgsRequest { stale: false, pool: by_id(volume.pool_id) };
    let pgs = mdm_read!(session, "list placement groups", FRESH, Admin.list_pgs(request))?.pgs;
    let lacks = |pg: &&Pg| {
        let is_out = |id: &u32| pg.in_sync.iter().all(|member| member.device_id != *id);
        replicas(pg).any(|id| is_out(&id) && row.devices.iter().any(|device| device.id == id))
    };
    if let count @ 1.. = pgs.iter().filter(lacks).count() {
        eprintln!(
            "warning: {count} replicas of server {server} are out of sync; the image has the primaries' data there"
        );
    }
    Ok(row.sds.unwrap_or_default().name)
}

/// Identifies a snapshot globally: a cluster never reuses ids, and the creation time distinguishes clusters.
pub(super) fn origin(snapshot: &Volume) -> Origin {
    Origin { name: snapshot.name.clone(), id: format!("{}-{}", snapshot.id, snapshot.created_at_ms) }
}

/// Syncs on another thread, so that the temporary mapping is renewed meanwhile.
async fn sync(file: File) -> io::Result<()> {
    tokio::fs::File::from_std(file).sync_all().await
}

/// Writes the export stream and returns the number of data bytes. Only an incremental export records zeros, because a
/// new volume already reads as zeros.
async fn copy(
    client: &Client<'_>,
    disk: &mut Disk,
    header: &Header,
    output: &mut (dyn AsyncWrite + Unpin),
) -> Result<u64, Failure> {
    let unwritten = |error| Failure::io("write the export stream", error);
    let unread = |error| client.failure(error);
    let output = BufWriter::with_capacity(2 * MAX_RECORD as usize, output);
    let mut writer = Writer::begin(output, header).await.map_err(unwritten)?;
    let mut reader = ExtentReader::new(disk);
    let total = reader.total_for_progress().await.map_err(unread)?;
    let mut progress = Progress::new("export", Unit::Bytes);
    let mut bytes = 0;
    let mut bytes_read = 0;
    let mut on_read = |length: u64| {
        bytes_read += length;
        progress.set(bytes_read, total);
    };
    on_read(0);
    while let Some(batch) = reader.next_batch(&mut on_read).await.map_err(unread)? {
        let records = batch.iter().flat_map(|(offset, data)| export_format::records(*offset, data));
        for record in records.filter(|record| record.data.is_some() || header.since.is_some()) {
            writer.record(&record).await.map_err(unwritten)?;
            bytes += record.data.map_or(0, |data| data.len() as u64);
        }
    }
    writer.finish().await.map_err(unwritten)?;
    Ok(bytes)
}
