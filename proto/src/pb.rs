//! The protobuf types and gRPC clients and servers of `proto/pflex/*.proto`, as generated.
#![allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; the .proto files carry the documentation")]

include!(concat!(env!("OUT_DIR"), "/pflex.v1.rs"));

/// The encoded file descriptors, for the gRPC reflection service.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pflex.descriptors.bin"));

// Implements `Debug` without the message's fields, so that secrets and token keys never reach a log (invariant I7).
macro_rules! hidden_debug {
    ($($name:ident),*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!(stringify!($name), " { .. }"))
            }
        }
    )*};
}
hidden_debug!(SecretKey, KeysReply, IssuedToken, IssueTokensReply);
hidden_debug!(LoginRequest, LoginReply, RefreshRequest, LogoutRequest, CreateLoginCodeReply);
hidden_debug!(CreateUserRequest, ChangeUserRequest, CreateKeyReply);
hidden_debug!(CreateJoinTokenReply, JoinRequest, CheckJoinRequest);
hidden_debug!(BackupSecrets, InvitePeerReply, AddPeerRequest, PeerAssignment, ConfirmPeerRequest);
hidden_debug!(HostSecrets, HostConnection, AlertChannel);
