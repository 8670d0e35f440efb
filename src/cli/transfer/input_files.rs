//! The input files of an import: a chain of exports, each incremental to the previous one.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use pflex_mdm_core::state::limits::MAX_SNAPSHOTS_PER_VOLUME;
use tokio::io::{AsyncRead, BufReader};

use super::{
    Format,
    export_format::{Header, MAX_RECORD, Reader, UnknownFormat},
    file_signature::Signature,
};
use crate::base::error::{Exit, Failure};

/// How many snapshots an import keeps if it has more export files than a volume may have snapshots. The rest of that
/// limit stays free for new snapshots.
const LONG_CHAIN_SNAPSHOTS: usize = 100;

type Input = Reader<BufReader<Box<dyn AsyncRead + Unpin>>>;

/// One input file of `pflex volume import`, whose header has been read.
pub(super) struct ExportFile {
    /// How error messages of `pflex volume import` refer to this input file.
    pub(super) what: String,
    pub(super) header: Header,
    /// Whether the import recreates this export file's snapshot on the new volume.
    pub(super) keeps_snapshot: bool,
    path: PathBuf,
    /// The export stream, kept open only for a pipe. A regular file is reopened when needed, so many files need no
    /// extra descriptors.
    input: Option<Input>,
}

/// Reads the headers of the export files and checks that each is incremental to the previous one. `name` is the new
/// volume's name, for messages.
pub(super) async fn read(files: Vec<PathBuf>, name: &str) -> Result<Vec<ExportFile>, Failure> {
    let mut chain: Vec<ExportFile> = Vec::new();
    for path in files {
        let is_stdin = path == Path::new("-");
        let what = describe(&path);
        let (input, header) = open(&path).await.map_err(|error| read_failure(&what, name, error))?;
        if let Some(before) = chain.last().map(|link| &link.header.snapshot)
            && header.since.as_ref().is_none_or(|base| base.id != before.id)
        {
            let why =
                format!("{what}: the file is not an incremental export based on {}, which precedes it", before.name);
            return Err(Failure::new(Exit::Conflict, why).remedy("list all files of the chain, oldest first"));
        }
        let input = (is_stdin || !path.is_file()).then_some(input);
        chain.push(ExportFile { what, header, keeps_snapshot: false, path, input });
    }
    let (kept, dropped) = snapshots_to_keep(&chain.iter().map(ExportFile::snapshot_name).collect::<Vec<_>>());
    if dropped > 0 {
        eprintln!(
            "warning: a volume has at most {MAX_SNAPSHOTS_PER_VOLUME} snapshots; all data is imported, with the newest \
             {LONG_CHAIN_SNAPSHOTS} snapshots and without the {dropped} before them"
        );
    }
    kept.into_iter().for_each(|index| chain[index].keeps_snapshot = true);
    Ok(chain)
}

/// How error messages refer to the import of `path`.
pub(super) fn describe(path: &Path) -> String {
    if path == Path::new("-") { "import the standard input".to_owned() } else { format!("import {}", path.display()) }
}

impl ExportFile {
    /// The exported snapshot's name without its `VOLUME@` prefix.
    pub(super) fn snapshot_name(&self) -> &str {
        self.header.snapshot.name.rsplit('@').next().unwrap_or_default()
    }

    /// The length of a regular file; `None` for a pipe.
    pub(super) fn length(&self) -> Option<u64> {
        let path = if self.path == Path::new("-") { Path::new("/dev/stdin") } else { &self.path };
        path.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len())
    }

    /// Returns the export stream, positioned after its header.
    pub(super) async fn records(&mut self) -> Result<Input, Failure> {
        if let Some(input) = self.input.take() {
            return Ok(input);
        }
        let (input, header) = open(&self.path).await.map_err(|error| Failure::io(&self.what, error))?;
        if header != self.header {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{}: the file was replaced during the import", self.what),
            ));
        }
        Ok(input)
    }
}

/// Returns the indexes of the export files whose snapshots are kept, and how many the per-volume limit drops. If a
/// snapshot name repeats, as with rotating backups, the newest wins.
fn snapshots_to_keep(names: &[&str]) -> (Vec<usize>, usize) {
    let mut seen = BTreeSet::new();
    let mut newest_first: Vec<usize> = (0..names.len()).rev().filter(|index| seen.insert(names[*index])).collect();
    if newest_first.len() > MAX_SNAPSHOTS_PER_VOLUME {
        newest_first.truncate(LONG_CHAIN_SNAPSHOTS);
    }
    let dropped = seen.len() - newest_first.len();
    (newest_first, dropped)
}

async fn open(path: &Path) -> io::Result<(Input, Header)> {
    let input: Box<dyn AsyncRead + Unpin> = match path == Path::new("-") {
        true => Box::new(tokio::io::stdin()),
        false => Box::new(tokio::fs::File::open(path).await?),
    };
    Reader::begin(BufReader::with_capacity(MAX_RECORD as usize, input)).await
}

/// Converts an error in reading an export file. For another format, suggests the tool that can convert it.
fn read_failure(what: &str, name: &str, error: io::Error) -> Failure {
    let Some(foreign @ UnknownFormat(magic)) = error.get_ref().and_then(|inner| inner.downcast_ref()) else {
        return Failure::io(what, error);
    };
    let remedy = match Signature::of(magic) {
        Some(signature) => signature.advice(name, Format::Pflex),
        None => "for a raw disk image, give --format raw".to_owned(),
    };
    Failure::new(Exit::Failed, format!("{what}: {foreign}")).remedy(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_snapshot_of_each_name_is_kept_as_far_as_the_limit_allows() {
        assert_eq!(snapshots_to_keep(&["full", "mon", "tue", "mon"]), (vec![3, 2, 0], 0));
        let names: Vec<String> = (0..127).map(|hour| format!("h{hour}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(snapshots_to_keep(&names[..126]), ((0..126).rev().collect(), 0));
        assert_eq!(snapshots_to_keep(&names), ((27..127).rev().collect(), 27));
    }

    #[tokio::test]
    async fn a_file_of_another_format_is_answered_with_the_command_for_it() {
        for (start, command) in [
            (&b"QFI\xfb"[..], "`qemu-img convert -f qcow2 -O raw FILE FILE.raw`"),
            (b"", "give --format raw"),
            (b"\x28\xb5\x2f\xfd", "`zstd -dc FILE | pflex volume import db`"),
            (b"\x1f\x8b\x08", "`gzip -dc FILE"),
            (b"\xfd7zXZ", "`xz -dc FILE"),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), [start, &[0; 512]].concat()).unwrap();
            let message = read(vec![file.path().to_owned()], "db").await.err().unwrap().to_string();
            assert!(message.contains(command), "{message}");
        }
    }
}
