//! A client that changes volumes within an exactly-once session, and resends requests that were already answered.

use std::{collections::VecDeque, io, net::SocketAddr};

use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::{
    CLIENTS, NAMES, Shared,
    leader_client::LeaderClient,
    linearizability::{Completion, Finding},
    model::{Reply, Request},
    recorder::Answered,
};
use crate::chaos::grpc::{CallError, messages::RequestId};

/// The number of answered requests whose outcomes the MDMs are told to keep, so that they can be resent.
const RESEND_WINDOW: usize = 8;
/// One in this many changes is followed by a resend. After a leader change the whole window is resent.
const RESEND_ONE_IN: u32 = 8;
const BLOCK: u64 = 4_096;

/// One client's changes.
pub(super) struct Writer<'a> {
    shared: &'a Shared,
    number: u32,
    client: LeaderClient,
    session: Option<Session>,
    /// The last leader to which the whole window was resent.
    resent_to: Option<SocketAddr>,
}

struct Session {
    id: u64,
    /// The cluster generation in which the session was opened.
    generation: u64,
    last_sequence: u64,
    /// The newest answered requests, oldest first.
    window: VecDeque<(RequestId, Answered)>,
}

impl<'a> Writer<'a> {
    /// Creates a client for the calling thread.
    pub(super) fn new(shared: &'a Shared, number: u32) -> io::Result<Self> {
        Ok(Self { shared, number, client: LeaderClient::new(&shared.access)?, session: None, resent_to: None })
    }

    /// Makes random changes until the workload is stopped.
    pub(super) fn run(&mut self, random: &mut ChaCha8Rng) {
        while self.shared.wait_for_tick(random) {
            if self.change(random_change(random)).is_none() {
                continue;
            }
            let leader = self.client.leader();
            let window: Vec<_> = self.session.iter().flat_map(|session| session.window.clone()).collect();
            if leader != self.resent_to {
                if window.iter().all(|(id, first)| self.resend(*id, first)) {
                    self.resent_to = leader;
                }
            } else if random.random_ratio(1, RESEND_ONE_IN)
                && let Some((id, first)) = window.choose(random)
            {
                self.resend(*id, first);
            }
        }
    }

    /// Reads the final state, deletes all volumes, and reads again. Returns `None` if the cluster does not answer.
    pub(super) fn clean_up(&mut self) -> Option<()> {
        let reads = [Request::ListVolumes, Request::ListLabels];
        let remove =
            |name| CLIENTS.map(|client| Request::Unmap { name, client }).into_iter().chain([Request::Delete { name }]);
        for request in reads.into_iter().chain(NAMES.into_iter().flat_map(remove)).chain(reads) {
            while if reads.contains(&request) { self.read(request) } else { self.change(request) }.is_none() {
                if self.shared.is_past_deadline() {
                    return None;
                }
            }
        }
        Some(())
    }

    /// Makes one change, and returns `None` if it got no answer.
    fn change(&mut self, request: Request) -> Option<()> {
        let _gate = self.shared.gate.enter();
        if self.session.is_none() {
            self.session = Some(self.open_session()?);
        }
        let session = self.session.as_mut()?;
        session.last_sequence += 1;
        let sequence = session.last_sequence;
        let low_water = session.window.front().map_or(sequence, |(oldest, _)| oldest.sequence);
        let id = RequestId { client_id: session.id, sequence, low_water };
        let operation = self.shared.recorder.invoke(self.number, request, json!(request));
        let ending = self.send(request, id);
        self.shared.recorder.complete(operation, ending.clone());
        let Completion::Answered(reply) = ending else { return None };
        let window = &mut self.session.as_mut()?.window;
        window.push_back((id, Answered { operation, request, reply }));
        if window.len() > RESEND_WINDOW {
            window.pop_front();
        }
        Some(())
    }

    /// Sends a request of the current session again, and returns whether it was answered.
    fn resend(&mut self, id: RequestId, first: &Answered) -> bool {
        let _gate = self.shared.gate.enter();
        let operation = self.shared.recorder.invoke_resend(self.number, first);
        let ending = self.send(first.request, id);
        self.shared.recorder.complete_resend(operation, first, &ending);
        matches!(ending, Completion::Answered(_))
    }

    fn read(&mut self, request: Request) -> Option<()> {
        let shared = self.shared;
        let operation = shared.recorder.invoke(self.number, request, json!(request));
        let result =
            self.client.call(|| shared.is_past_deadline(), |attempt| attempt.send(request, None, &shared.clients));
        let answered = result.is_ok();
        shared.recorder.complete(operation, super::reader::ending(result));
        answered.then_some(())
    }

    /// Sends a change until its outcome is known. The caller holds the gate.
    fn send(&mut self, request: Request, id: RequestId) -> Completion {
        let shared = self.shared;
        match self.client.call(|| shared.is_past_deadline(), |attempt| attempt.send(request, Some(id), &shared.clients))
        {
            Ok(reply) => Completion::Answered(reply),
            Err(CallError::Rejected { reason, .. }) if reason == "session-expired" => self.replace_session(),
            // No state of the model gives this reply, so the checker reports it.
            Err(error @ CallError::Rejected { .. }) => Completion::Answered(Reply::Rejected(error.to_string())),
            Err(CallError::NotExecuted { why, .. }) => Completion::NotExecuted(why),
            Err(CallError::Unknown(why)) => Completion::Unknown(why),
        }
    }

    /// Replaces a session that the MDMs no longer know, and returns the completion of the request that found this out.
    ///
    /// Only a restore may drop a session. The gate keeps restores out of a request's attempts, so none of them was
    /// executed.
    fn replace_session(&mut self) -> Completion {
        let old = self.session.take();
        while self.session.is_none() && !self.shared.is_past_deadline() {
            self.session = self.open_session();
        }
        match old.zip(self.session.as_ref()) {
            Some((old, new)) if new.generation > old.generation => {
                return Completion::NotExecuted("a restore dropped the session".to_owned());
            }
            Some((old, _)) => self.shared.recorder.report(Finding::Violation(format!(
                "not exactly once: the MDMs lost session {} of client {}, although they were not restored",
                old.id, self.number
            ))),
            None => {}
        }
        Completion::Unknown("the session expired".to_owned())
    }

    fn open_session(&mut self) -> Option<Session> {
        let give_up = || self.shared.is_past_deadline();
        let opened = self.client.call(give_up, |attempt| attempt.generation()).and_then(|generation| {
            let id = self.client.call(give_up, |attempt| attempt.open_session())?;
            Ok(Session { id, generation, last_sequence: 0, window: VecDeque::new() })
        });
        if let Err(error @ CallError::Rejected { .. }) = &opened {
            self.shared.recorder.report(Finding::Inconclusive(format!("cannot open a session: {error}")));
        }
        opened.ok()
    }
}

/// Draws a change without regard to the state, so that about half are rejected. Rejections are checked too.
pub(super) fn random_change(random: &mut ChaCha8Rng) -> Request {
    let mut pick = |names: &[&'static str]| *names.choose(random).expect("the lists are not empty");
    let name = pick(&NAMES);
    let new_name = pick(&NAMES);
    let client = pick(&CLIENTS);
    match random.random_range(0..16) {
        0..3 => Request::Create { name, size: BLOCK * random.random_range(1..=64) },
        3..5 => Request::Rename { name, new_name },
        5..7 => Request::Resize { name, size: BLOCK * random.random_range(1..=256) },
        7..9 => Request::Label { name, value: random.random::<u32>().into() },
        9..11 => Request::Map { name, client },
        11..14 => Request::Unmap { name, client },
        _ => Request::Delete { name },
    }
}
