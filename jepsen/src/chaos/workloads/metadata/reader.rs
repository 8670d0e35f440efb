//! A client that sends linearizable reads to one MDM, whether or not it leads. A follower or a deposed leader must
//! refuse them, or answer as the leader would.

use std::{io, time::Duration};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::{
    Shared,
    api::Attempt,
    linearizability::Completion,
    model::{Reply, Request},
};
use crate::chaos::grpc::{CallError, MdmClient, find_mdm};

/// Short, so that a frozen leader resumes with a read that was sent after its successor's first changes.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Reads from the MDM with this process index, whenever the cluster has one, until the workload is stopped.
pub(super) fn run(shared: &Shared, number: u32, index: u32, random: &mut ChaCha8Rng) -> io::Result<()> {
    let mut client = MdmClient::new(&shared.access)?;
    while shared.wait_for_tick(random) {
        let Some((process, mdm)) = find_mdm(&shared.access, index) else { continue };
        let request = if random.random_ratio(1, 3) { Request::ListLabels } else { Request::ListVolumes };
        let operation = shared.recorder.invoke(number, request, json!({ "mdm": process.to_string() }));
        let result = Attempt { client: &mut client, mdm, timeout: TIMEOUT }.send(request, None, &shared.clients);
        shared.recorder.complete(operation, ending(result));
    }
    Ok(())
}

/// Returns the completion of a read, which has no effect even if its reply was lost.
pub(super) fn ending(result: Result<Reply, CallError>) -> Completion {
    match result {
        Ok(reply) => Completion::Answered(reply),
        // No state of the model gives this reply, so the checker reports it.
        Err(error @ CallError::Rejected { .. }) => Completion::Answered(Reply::Rejected(error.to_string())),
        Err(CallError::NotExecuted { why, .. } | CallError::Unknown(why)) => Completion::NotExecuted(why),
    }
}
