//! `pflex snapshot diff`: lists the extents in which two snapshots differ.

use std::{io, ops::Range};

use super::{
    client::{Client, ClientArgs},
    find_base_snapshot, read_only_snapshot,
};
use crate::{
    base::{error::Failure, units::format_size},
    cli::{env::CommandEnv, help::name_completion::NameKind},
    connection::session::Session,
    host::nbd_client::Disk,
    output::{Document, Record, Value},
    terminal::progress::{Progress, Unit},
};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    #[arg(add = NameKind::Snapshots.candidates())]
    from: String,
    #[arg(add = NameKind::Snapshots.candidates())]
    to: String,
    #[command(flatten)]
    client: ClientArgs,
}

pub(in crate::cli) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let to = read_only_snapshot(session, &args.to).await?;
    let from = find_base_snapshot(session, &to, &args.from).await?;
    let client = Client::choose(session, args.client).await?;
    let extents = client
        .with_snapshot(&to, Some(&from), async |disk| all_extents(disk).await.map_err(|error| client.failure(error)))
        .await?;
    let record = |extent: &Range<u64>| {
        let length = extent.end - extent.start;
        Record::new(format!("{}+{length}", extent.start)).column("offset_bytes", "OFFSET", extent.start).column(
            "length_bytes",
            "LENGTH",
            Value::Bytes(length),
        )
    };
    env.print(&Document::List("differences", extents.iter().map(record).collect()))?;
    if from.size_bytes != to.size_bytes {
        eprintln!(
            "the size changed from {} to {} between the two snapshots",
            format_size(from.size_bytes),
            format_size(to.size_bytes)
        );
    }
    Ok(())
}

async fn all_extents(disk: &mut Disk) -> io::Result<Vec<Range<u64>>> {
    let mut all = Vec::<Range<u64>>::new();
    let mut offset = 0;
    let mut progress = Progress::new("compare", Unit::Bytes);
    while offset < disk.size {
        for extent in disk.extents(&mut offset).await? {
            match all.last_mut() {
                Some(last) if last.end == extent.start => last.end = extent.end,
                Some(_) | None => all.push(extent),
            }
        }
        progress.set(offset, Some(disk.size));
    }
    Ok(all)
}
