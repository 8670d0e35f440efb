//! The attempts of a retried call to the MDMs, and where the successful one leaves its reply.

use std::{pin::Pin, sync::Mutex};

use pflex_proto::pb::RequestId;
use tonic::{Response, Status};

use crate::mdm::call_metadata::Connection;

/// One attempt at a request, type-erased so that the retry loops are compiled once rather than per request type. The
/// reply is stored in a [`ReplySlot`].
pub(super) type AttemptFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Status>> + Send + 'a>>;
pub(super) type Attempt<'a> = dyn Fn(Connection) -> AttemptFuture<'a> + Sync + 'a;
pub(super) type WriteAttempt<'a> = dyn Fn(Connection, RequestId) -> AttemptFuture<'a> + Sync + 'a;

/// Holds the MDM's reply once an attempt of a retried call has succeeded.
pub(super) struct ReplySlot<T>(Mutex<Option<T>>);

impl<T> Default for ReplySlot<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Send> ReplySlot<T> {
    pub(super) fn capture<'a>(
        &'a self,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'a,
    ) -> AttemptFuture<'a> {
        Box::pin(async move {
            let answer = call.await?.into_inner();
            *self.0.lock().expect("no code panics while it holds this lock") = Some(answer);
            Ok(())
        })
    }

    /// Returns the MDM's reply; an attempt of the call must have succeeded.
    pub(super) fn take(self) -> T {
        let answer = self.0.into_inner().expect("no code panics while it holds this lock");
        answer.expect("a successful attempt stores its reply")
    }
}
