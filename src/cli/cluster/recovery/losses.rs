//! `pflex cluster acknowledge-loss`: ends the findings about lost data.

use pflex_admin::mdm_write;
use pflex_proto::{health::Code, pb::AcknowledgeLossRequest};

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
    if !status.has(Code::DataLost) {
        eprintln!("no data loss is reported");
        return Ok(());
    }
    for reason in status.reasons.iter().filter(|reason| reason.known_code() == Some(Code::DataLost)) {
        eprintln!("{}", reason.cause);
    }
    let what = "acknowledge this data loss";
    let request = AcknowledgeLossRequest { request: None, revision: status.revision };
    let change = async |session: &Session| mdm_write!(session, what, Cluster.acknowledge_loss(request));
    if run_confirmed(session, confirm, what, "loss", change).await?.is_some() {
        eprintln!("the data loss is acknowledged");
    }
    Ok(())
}
