//! Runs a change of the cluster after its confirmation, or as a dry run.

use pflex_admin::mdm_read;
use pflex_proto::pb::ListRequest;

use crate::{
    base::error::Failure,
    connection::session::{Freshness, Session},
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// Asks for confirmation, then runs `change`. Returns `None` after a successful dry run. `action` describes the
/// operation ("remove volume demo and its data"), and `name` must be typed.
pub(crate) async fn run_confirmed<T>(
    session: &Session,
    args: ConfirmArgs,
    action: &str,
    name: &str,
    change: impl AsyncFnOnce(&Session) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    if args.dry_run {
        dry_run(session, change).await?;
        return confirm_local(args, action, name).map(|_| None);
    }
    confirm_local(args, action, name)?;
    change(session).await.map(Some)
}

/// Has the MDM leader check the request that `change` sends, without executing it.
///
/// During an upgrade the leader may not support dry runs. That is only a warning, because such dry runs succeeded in
/// earlier releases.
pub(crate) async fn dry_run<T>(
    session: &Session,
    change: impl AsyncFnOnce(&Session) -> Result<T, Failure>,
) -> Result<(), Failure> {
    // Find the MDM leader first: a follower of an older release would not redirect a dry run to it.
    mdm_read!(session, "find the MDM leader", Freshness::Linearizable, Admin.list_domains(ListRequest::default()))?;
    match change(&session.dry_run()).await {
        Err(failure) if failure.is_unimplemented() => {
            eprintln!("warning: not all checks were run in the dry run: {failure}");
            Ok(())
        }
        checked => checked.map(drop),
    }
}
