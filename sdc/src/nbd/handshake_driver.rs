//! Drives the handshake of one connection.
//!
//! Memory and time are bounded: an option is buffered only up to its size limit, replies are sent before the next
//! option is parsed (so TCP backpressure stops a client that pipelines LIST without reading), long export lists are
//! sent in batches, and the handshake timeout covers the whole exchange.

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    connection::ConnectionError,
    handshake::{Event, Handshake, NegotiatedOptions, Tls},
    protocol_constants::Violation,
};
use crate::block::{Export, Exports, OpenError};

/// The number of exports per batch of replies to the NBD option LIST.
const LIST_BATCH: usize = 256;

/// How an NBD handshake ended.
pub(super) enum Negotiated<B, P> {
    /// The NBD client disconnected or aborted during the handshake, or the server is shutting down.
    Closed,
    /// The caller must upgrade the stream to TLS and continue this NBD handshake on it.
    StartTls(Handshake),
    /// The NBD client opened an export, so the connection goes on to serve IO.
    Opened(Export<B>, NegotiatedOptions, P),
}

/// Negotiates until an export is opened. `begun` continues a handshake after STARTTLS. `admit` acquires a connection
/// slot just before the transmission phase.
pub(super) async fn negotiate<S, E, P>(
    stream: &mut S,
    input: &mut BytesMut,
    exports: &E,
    (tls, begun): (Tls, Option<Handshake>),
    admit: impl Fn() -> Option<P>,
) -> Result<Negotiated<E::Backend, P>, ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: Exports,
{
    let mut output = BytesMut::new();
    let mut handshake = begun.unwrap_or_else(|| Handshake::begin(tls, &mut output));
    loop {
        send(stream, &mut output).await?;
        match handshake.advance(input, &mut output) {
            Ok(Event::List) => {
                for piece in exports.list().chunks(LIST_BATCH) {
                    handshake.reply_list(piece, &mut output);
                    send(stream, &mut output).await?;
                }
                handshake.finish_list(&mut output);
            }
            Ok(Event::Meta(mut request)) => {
                let outcome = exports.open(&request.name).await;
                let compared = outcome.as_ref().ok().zip(request.since.as_deref());
                request.base = compared.and_then(|(export, snapshot)| exports.base_snapshot(&export.info, snapshot));
                handshake.reply_meta(&request, outcome.as_ref().map(|export| &export.info), &mut output);
            }
            Ok(Event::Open(request)) => {
                let outcome = exports.open(&request.name).await;
                let mut slot = None;
                let outcome = outcome.and_then(|export| {
                    if request.enters_transmission() {
                        slot = admit();
                        let reason = "the NBD server has reached its connection limit".to_owned();
                        let full = OpenError::Refused { name: request.name.clone(), reason };
                        slot.as_ref().ok_or(full)?;
                    }
                    Ok(export)
                });
                handshake.reply_open(&request, outcome.as_ref().map(|export| &export.info), &mut output)?;
                if let (Ok(export), Some(slot)) = (outcome, slot) {
                    send(stream, &mut output).await?;
                    return Ok(Negotiated::Opened(export, handshake.agreed(), slot));
                }
            }
            Ok(Event::StartTls) => {
                send(stream, &mut output).await?;
                return Ok(Negotiated::StartTls(handshake));
            }
            Ok(Event::Close) => {
                send(stream, &mut output).await?;
                stream.shutdown().await?;
                return Ok(Negotiated::Closed);
            }
            Ok(Event::NeedInput) => {
                send(stream, &mut output).await?;
                if stream.read_buf(input).await? == 0 {
                    return if input.is_empty() { Ok(Negotiated::Closed) } else { Err(Violation::Truncated.into()) };
                }
            }
            Err(violation) => {
                // Send pending NBD handshake replies first: they may explain why the connection closes.
                send(stream, &mut output).await?;
                return Err(violation.into());
            }
        }
    }
}

/// Writes all of `output`, and flushes the TLS stream's buffer.
async fn send(stream: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut) -> std::io::Result<()> {
    stream.write_all(output).await?;
    output.clear();
    stream.flush().await
}
