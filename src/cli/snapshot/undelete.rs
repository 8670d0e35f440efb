//! `pflex snapshot restore` for a snapshot whose volume was deleted: recreates the volume under its name.

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{UndeleteVolumeRequest, Volume};

use super::{CommandEnv, FRESH, list_named, print_restored, volume_of};
use crate::{
    base::error::{Exit, Failure},
    connection::session::Session,
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

pub(super) async fn is_volume_deleted(session: &Session, snapshot: &Volume) -> Result<bool, Failure> {
    let what = format!("find the volume of {}", snapshot.name);
    let id = format!("id:{}", snapshot.snapshot_of);
    match mdm_read!(session, &what, FRESH, Admin.list_volumes(list_named(FRESH, &id))) {
        Err(failure) if failure.exit() == Exit::NotFound => Ok(true),
        found => found.map(|_| false),
    }
}

pub(super) async fn run(
    env: &CommandEnv,
    session: &Session,
    snapshot: Volume,
    args: ConfirmArgs,
) -> Result<(), Failure> {
    let name = volume_of(&snapshot);
    let what = format!("bring back the deleted volume {name} from {}", snapshot.name);
    let request = UndeleteVolumeRequest { request: None, snapshot: snapshot.name.clone() };
    let undelete = async |session: &Session| session.change(&what, Admin::undelete_volume, request).await;
    let Some(volume) = run_confirmed(session, args, &what, &name, undelete).await? else { return Ok(()) };
    eprintln!("volume {name} is back, with a new id and without its mappings, labels and schedule");
    print_restored(env, &volume, snapshot, None)
}
