//! Join tokens, certificate authorities and the migration to TLS.

use crate::mdm_read;

operations! {
    create_join_token = Joining.create_token(CreateJoinTokenRequest) -> CreateJoinTokenReply;
    delete_join_token = Joining.delete_token(DeleteJoinTokenRequest) -> DeleteJoinTokenReply;
    invite_hosts = Joining.invite(InviteRequest) -> CreateJoinTokenReply;
    rotate_authority = Joining.rotate_authority(RotateAuthorityRequest) -> RotateAuthorityReply;
    drop_authority = Joining.drop_authority(DropAuthorityRequest) -> DropAuthorityReply;
}

operations! {
    idempotent:
    join = Joining.join(JoinRequest) -> JoinReply;
    migrate_encryption = Joining.encrypt(EncryptRequest) -> EncryptReply;
}
