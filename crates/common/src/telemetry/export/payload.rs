//! The bodies of OTLP requests and responses, which are the same for gRPC and HTTP.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use http_body_util::{BodyExt as _, Collected, Limited};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceResponse;
use prost::Message;

use super::failure::Failure;

/// The most that is read of a response. A valid one has only a count and an error text.
const MAX_RESPONSE: usize = 1 << 20;

/// How many spans, log records or data points of an accepted message the collector rejected, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rejected {
    pub(super) items: u64,
    pub(super) why: String,
}

impl Rejected {
    /// Reads the partial success from a response. The responses of all three signals have the same encoding. One that
    /// cannot be decoded counts as a full success, because its status said that the message was accepted.
    pub(super) fn decode(response: &[u8]) -> Self {
        let partial = ExportMetricsServiceResponse::decode(response).unwrap_or_default().partial_success;
        let partial = partial.unwrap_or_default();
        Self { items: partial.rejected_data_points.try_into().unwrap_or(0), why: partial.error_message }
    }
}

/// Encodes an export request, once for all its attempts.
pub(super) fn encode(message: &impl Message, gzip: bool) -> Bytes {
    let plain = message.encode_to_vec();
    if !gzip {
        return plain.into();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&plain).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail").into()
}

/// Reads the body and trailers of a response.
pub(super) async fn read<B>(body: B) -> Result<Collected<Bytes>, Failure>
where
    B: hyper::body::Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static>,
{
    Limited::new(body, MAX_RESPONSE).collect().await.map_err(|error| Failure::connection(&*error))
}

/// Decompresses a response. A damaged one is returned as empty.
pub(super) fn gunzip(compressed: &[u8]) -> Bytes {
    let mut plain = Vec::new();
    let read = GzDecoder::new(compressed).take(MAX_RESPONSE as u64).read_to_end(&mut plain);
    read.map(|_| plain.into()).unwrap_or_default()
}
