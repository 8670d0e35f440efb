//! `pflex sds drain` and `pflex device drain`: empties a server or device before its removal. The MDM checks that the
//! remaining devices can hold the replicas and moves them without ever reducing redundancy.

use crate::{
    base::error::Failure,
    cli::env::CommandEnv,
    connection::session::Session,
    steps::drain::{DrainTarget, progress, request, wait},
};

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Wait until all replicas have moved [default limit: 24h].
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Cancel the drain. Replicas that have not moved yet stay in place.
    #[arg(long)]
    cancel: bool,
}

pub(crate) async fn run(env: &CommandEnv, session: &Session, object: &DrainTarget, args: &Args) -> Result<(), Failure> {
    let label = object.label();
    let mut reply = request(session, object, args.cancel).await?;
    if args.cancel {
        eprintln!("cancelled the drain of {label}; it holds {} replicas", reply.copies_left);
        return Ok(());
    }
    if args.wait {
        reply = wait(session, object, reply, env.options.timeout).await?;
    }
    match reply.copies_left {
        0 => eprintln!("{label} is empty; {}", object.next_step()),
        _ => eprintln!("{label} is draining: {}; follow the progress with `pflex rebuild list`", progress(&reply)),
    }
    Ok(())
}
