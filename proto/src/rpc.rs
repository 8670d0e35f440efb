//! gRPC methods as values, such as `rpc::Admin::list_volumes`, and calls on encoded messages.
//!
//! tonic is generic over the messages, so each method would get its own copy of the client and the server. Here only
//! encoding and decoding are compiled for each method.

use std::{marker::PhantomData, pin::Pin};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::{
    Request, Response, Status,
    body::Body,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::{BoxFuture, StdError, http},
    server::{Grpc, UnaryService},
};

pub use services::*;

#[allow(missing_docs, non_snake_case, non_upper_case_globals, reason = "generated, and named as in the API")]
mod services {
    use super::Method;
    include!(concat!(env!("OUT_DIR"), "/rpc.rs"));
}

/// What the handler of a gRPC method returns.
pub type Reply<T> = Result<Response<T>, Status>;

/// A gRPC method with its request and reply types.
pub struct Method<In, Out> {
    /// The HTTP path.
    pub path: &'static str,
    types: PhantomData<fn(In) -> Out>,
}

impl<In, Out> Method<In, Out> {
    const fn new(path: &'static str) -> Self {
        Self { path, types: PhantomData }
    }
}

/// Decodes a message, with the error that tonic would give.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The codec of messages that are already encoded.
pub struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

type PendingReply = BoxFuture<Response<Bytes>, Status>;
type Served<'a> = Pin<Box<dyn Future<Output = http::Response<Body>> + Send + 'a>>;

/// Serves one unary request for a generated server; see `build.rs`.
pub(crate) fn serve<In: Message + Default, S, B>(
    grpc: &mut Grpc<Raw>,
    mut method: S,
    request: http::Request<B>,
) -> Served<'_>
where
    S: UnaryService<In, Response: Message, Future: Send + 'static> + Send + 'static,
    B: tonic::codegen::Body<Error: Into<StdError> + Send> + Send + 'static,
{
    let handler = move |request: Request<Bytes>| -> Result<PendingReply, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let reply = method.call(Request::from_parts(metadata, extensions, decode(message)?));
        Ok(Box::pin(async { Ok(reply.await?.map(|message| message.encode_to_vec().into())) }))
    };
    Box::pin(grpc.unary(Handler(Box::new(handler)), request))
}

struct Handler(Box<dyn FnMut(Request<Bytes>) -> Result<PendingReply, Status> + Send>);

impl UnaryService<Bytes> for Handler {
    type Response = Bytes;
    type Future = PendingReply;

    fn call(&mut self, request: Request<Bytes>) -> PendingReply {
        self.0(request).unwrap_or_else(|error| Box::pin(std::future::ready(Err(error))))
    }
}
