//! The CSI messages, clients and servers, generated from `proto/`. Their `Debug` output omits secrets.
#![allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; the CSI specification documents it")]

tonic::include_proto!("csi.v1");

/// The entry of an encryption Secret that holds the wrapping keys.
pub(crate) const KEY_ENTRY: &str = "key";
/// The entry of the publish context that tells the node plugin whether the mapping is read-only.
pub(crate) const READ_ONLY_ENTRY: &str = "readOnly";

/// Converts a size or count for a CSI message.
pub(crate) fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

impl std::fmt::Debug for CreateVolumeRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreateVolumeRequest").field("name", &self.name).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for NodeStageVolumeRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeStageVolumeRequest").field("volume_id", &self.volume_id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_secrets() {
        let secrets = || [("key".to_owned(), "hunter2".to_owned())].into();
        let create = CreateVolumeRequest { name: "pvc-1".into(), secrets: secrets(), ..Default::default() };
        let stage = NodeStageVolumeRequest { volume_id: "pvc-1".into(), secrets: secrets(), ..Default::default() };
        for text in [format!("{create:?}"), format!("{stage:?}")] {
            assert!(text.contains("pvc-1") && !text.contains("hunter2"), "{text}");
        }
    }
}
