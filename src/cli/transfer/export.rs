//! `pflex volume export`: writes a snapshot, or its changes since another snapshot, as a stream.

use std::{
    io::{self, IsTerminal as _},
    ops::Range,
    path::{Path, PathBuf},
};

use pflex_proto::pb::Volume;
use tokio::io::{AsyncWrite, BufWriter};

use super::{
    connect_to_sdc_nbd::{Client, ClientArgs},
    export_format::{self, Header, MAX_RECORD, Origin, Writer},
    find_base_snapshot,
    nbd_client::{BATCH, Disk},
    read_only_snapshot,
};
use crate::{
    cli::help::name_completion::NameKind,
    error::{Exit, Failure},
    mdm_client::Session,
    progress::{Progress, Unit},
    units::format_size,
};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    #[arg(add = NameKind::Snapshots.candidates())]
    snapshot: String,
    /// The file to create; it appears only when complete. `-` is standard output.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Export only the changes since this snapshot.
    #[arg(long, value_name = "SNAPSHOT", add = NameKind::Snapshots.candidates())]
    since: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: Args, session: &Session) -> Result<(), Failure> {
    let to_stdout = args.file == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::new(Exit::Usage, "refusing to write an export to a terminal: it is binary volume data")
            .remedy("name a file, or use a pipe"));
    }
    if !to_stdout && args.file.exists() {
        return Err(Failure::new(
            Exit::Conflict,
            format!("{} exists; a volume export never overwrites a file", args.file.display()),
        )
        .remedy("name a new file"));
    }
    let snapshot = read_only_snapshot(session, &args.snapshot).await?;
    let base = match &args.since {
        Some(name) => Some(find_base_snapshot(session, &snapshot, name).await?),
        None => None,
    };
    let (size_bytes, encrypted) = (snapshot.size_bytes, !snapshot.wrapped_key.is_empty());
    let header = Header { snapshot: origin(&snapshot), since: base.as_ref().map(origin), size_bytes, encrypted };
    if encrypted {
        eprintln!(
            "warning: {} is encrypted, and its export is not: the output holds the data in plain text",
            snapshot.name
        );
    }
    let client = Client::choose(session, args.client).await?;
    let export = async |disk: &mut Disk| match to_stdout {
        true => copy(&client, disk, &header, &mut tokio::io::stdout()).await,
        false => copy_to_file(&client, disk, &header, &args.file).await,
    };
    let bytes = client.with_snapshot(&snapshot, base.as_ref(), export).await?;
    eprintln!("exported {} with {} of data", snapshot.name, format_size(bytes));
    Ok(())
}

/// Identifies a snapshot globally: a cluster never reuses ids, and the creation time distinguishes clusters.
pub(super) fn origin(snapshot: &Volume) -> Origin {
    Origin { name: snapshot.name.clone(), id: format!("{}-{}", snapshot.id, snapshot.created_at_ms) }
}

/// Writes the export to a new owner-only file, which is durable when this returns.
async fn copy_to_file(client: &Client<'_>, disk: &mut Disk, header: &Header, path: &Path) -> Result<u64, Failure> {
    let failed = |error| Failure::io(format!("write {}", path.display()), error);
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let (file, partial) =
        tempfile::Builder::new().prefix("pflex-export.").tempfile_in(dir).map_err(failed)?.into_parts();
    let mut file = tokio::fs::File::from_std(file);
    let bytes = copy(client, disk, header, &mut file).await?;
    file.sync_all().await.map_err(failed)?;
    partial.persist_noclobber(path).map_err(|error| failed(error.error))?;
    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    Ok(bytes)
}

/// Writes the export stream and returns the number of data bytes. Only an incremental export records zeros, because a
/// new volume already reads as zeros.
async fn copy(
    client: &Client<'_>,
    disk: &mut Disk,
    header: &Header,
    output: &mut (dyn AsyncWrite + Unpin),
) -> Result<u64, Failure> {
    let (unwritten, unread) = (|error| Failure::io("write the export stream", error), |error| client.failure(error));
    let output = BufWriter::with_capacity(2 * MAX_RECORD as usize, output);
    let mut writer = Writer::begin(output, header).await.map_err(unwritten)?;
    let total = bytes_to_read(disk).await.map_err(unread)?;
    let (mut offset, mut bytes, mut bytes_read) = (0, 0, 0);
    let mut progress = Progress::new("export", Unit::Bytes);
    progress.set(0, total);
    while offset < disk.size {
        let pieces: Vec<_> =
            disk.extents(&mut offset).await.map_err(unread)?.into_iter().flat_map(split_extent).collect();
        for batch in pieces.chunks(BATCH) {
            let on_read = |length: u64| {
                bytes_read += length;
                progress.set(bytes_read, total);
            };
            let data = disk.read(batch, on_read).await.map_err(unread)?;
            let records = batch.iter().zip(&data).flat_map(|(piece, data)| export_format::records(piece.start, data));
            for record in records.filter(|record| record.data.is_some() || header.since.is_some()) {
                writer.record(&record).await.map_err(unwritten)?;
                bytes += record.data.map_or(0, |data| data.len() as u64);
            }
        }
    }
    writer.finish().await.map_err(unwritten)?;
    Ok(bytes)
}

/// Sums the extents that the export reads, if a progress bar needs the total. They are not kept for the export, because
/// their number has no bound.
async fn bytes_to_read(disk: &mut Disk) -> io::Result<Option<u64>> {
    let (mut offset, mut total, mut progress) = (0, 0, Progress::new("scan", Unit::Bytes));
    if !progress.is_visible() {
        return Ok(None);
    }
    while offset < disk.size {
        progress.set(offset, Some(disk.size));
        total += disk.extents(&mut offset).await?.iter().map(|extent| extent.end - extent.start).sum::<u64>();
    }
    Ok(Some(total))
}

fn split_extent(extent: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = extent.end;
    extent.step_by(MAX_RECORD as usize).map(move |start| start..end.min(start + MAX_RECORD))
}
