//! `pflex cluster acknowledge-loss`: ends the findings about lost data.

use pflex_admin::{Admin, recovery::Losses};

use crate::{
    base::error::Failure,
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

pub(crate) async fn acknowledge(session: &Session, confirm: ConfirmArgs) -> Result<(), Failure> {
    let status = fetch_status(session, Freshness::Linearizable).await?;
    let Some(losses) = Losses::of(&status) else {
        eprintln!("no data loss is reported");
        return Ok(());
    };
    losses.causes.iter().for_each(|cause| eprintln!("{cause}"));
    let what = "acknowledge this data loss";
    let change = async |session: &Session| session.change(what, Admin::acknowledge_losses, &losses).await;
    if run_confirmed(session, confirm, what, "loss", change).await?.is_some() {
        eprintln!("the data loss is acknowledged");
    }
    Ok(())
}
