//! The keys of encrypted volumes are on the node only while their volumes are staged.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use tonic::Code;

use super::fixture::{Claim, Node, read_data, refused, write_data};
use crate::kit::io::eventually;

fn write_key(path: &Path, key: &str) {
    fs::write(path, format!("{key}\n")).unwrap();
    fs::set_permissions(path, PermissionsExt::from_mode(0o600)).unwrap();
}

#[test]
fn only_the_claims_own_secret_opens_a_volume_and_no_key_is_left_behind() {
    let Some(node) = Node::start() else { return };
    let [placeholder, right, wrong] = ["0", "a", "b"].map(|digit| digit.repeat(64));
    let key_file = node.path("keys/volumes.key");
    let config = node.host.dir().join("sdc1/config.toml");
    write_key(&key_file, &placeholder);
    std::os::unix::fs::chown(node.path("keys"), Some(65532), Some(65532)).unwrap();
    fs::write(&config, format!("volume_key_file = {key_file:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    node.stop_client();
    node.host.up(0);
    write_key(&node.path("secret"), &right);
    let [first, second] = ["first", "second"].map(|name| {
        node.host.expect(0, &format!("volume create {name} --size 16MiB --key-file {}", node.path("secret").display()));
        let claim = Claim { key: Some(format!("{right}\n")), ..node.map(name, "", "ext4") };
        let is_mapped = |status: tonic::Status| status.code() == Code::InvalidArgument;
        eventually("it is mapped", || {
            node.stage(&Claim { key: None, ..claim.clone() }).is_err_and(is_mapped).then_some(())
        });
        claim
    });
    let keys = || fs::read_to_string(&key_file).unwrap();
    let refuses_bad_secrets = |claim: &Claim| {
        let before = keys();
        for (key, reason) in [(None, "has no key"), (Some("hunter2"), "invalid key"), (Some(&*wrong), "does not open")]
        {
            let outcome = node.stage(&Claim { key: key.map(str::to_owned), ..claim.clone() });
            assert!(key.is_none_or(|key| !format!("{outcome:?}").contains(key)));
            refused(outcome, Code::InvalidArgument, reason);
            assert_eq!(keys(), before);
        }
    };
    refuses_bad_secrets(&first);
    node.assert_clean();

    node.stage(&first).unwrap();
    write_data(&first.staging, "confidential").unwrap();
    let file = key_file.metadata().unwrap();
    assert_eq!((file.mode() & 0o777, file.uid(), file.gid()), (0o600, 65532, 65532));
    // The client now has the key of both volumes.
    [&first, &second].into_iter().for_each(refuses_bad_secrets);
    node.stage(&second).unwrap();
    node.unstage(&first).unwrap();
    assert!(keys().contains(&right));
    node.stage(&first).unwrap();
    assert_eq!(read_data(&first.staging), "confidential");
    node.unstage(&first).unwrap();

    node.force_detach(&second);
    eventually("the key is removed", || (keys().trim() == placeholder).then_some(()));
    node.assert_clean();
}
