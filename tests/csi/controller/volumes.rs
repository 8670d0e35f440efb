//! Creating, expanding, validating and deleting volumes.

use pflex_csi::pb::{volume_capability::access_mode::Mode, *};
use tonic::Code;

use super::driver::*;
use crate::kit::Cluster;

pub(super) async fn creation_is_idempotent_and_refuses_conflicts(cluster: &Cluster, driver: &Driver) {
    let owner = [("csi.storage.k8s.io/pvc/namespace", "shop"), ("csi.storage.k8s.io/pvc/name", "data")];
    let wanted = || with(&owner, request("pvc-1", MIB + 1));
    let volume = driver.create(wanted()).await.unwrap();
    assert_eq!(volume.capacity_bytes, MIB + 4_096);
    assert_eq!(driver.create(wanted()).await.unwrap(), volume);
    assert_eq!(show(cluster, "pvc-1")["pool"], "default");
    assert_eq!(label(cluster, "pvc-1", "namespace").unwrap(), "shop");
    assert_eq!(label(cluster, "pvc-1", "claim").unwrap(), "data");
    for (other, words) in [
        (request("pvc-1", GIB), "its size is"),
        (limited(4_096, request("pvc-1", 4_096)), "its size is"),
        (with(&[("pool", "other")], wanted()), "in pool default"),
        (clone("pvc-1", MIB, &driver.volume("unrelated").await), "another data source"),
        (request("demo", 0), "did not create it"),
    ] {
        refused(driver.create(other).await, Code::AlreadyExists, words);
    }

    let xfs = vec![mount("xfs", Mode::SingleNodeWriter)];
    let odd = || CreateVolumeRequest { volume_capabilities: xfs.clone(), ..request(&"é ".repeat(40), MIB) };
    let volume = driver.create(odd()).await.unwrap();
    assert_eq!(volume.capacity_bytes, 300 * MIB);
    assert_eq!(driver.create(odd()).await.unwrap(), volume);
}

pub(super) async fn bad_requests_are_refused_and_create_nothing(cluster: &Cluster, driver: &Driver) {
    let source = driver.volume("source-of-bad").await;
    let bad = || request("bad", MIB);
    let used_as = |capability| CreateVolumeRequest { volume_capabilities: vec![capability], ..bad() };
    for (request, code, words) in [
        (request("", MIB), Code::InvalidArgument, "no name"),
        (CreateVolumeRequest { volume_capabilities: Vec::new(), ..bad() }, Code::InvalidArgument, "capabilities"),
        (used_as(mount("btrfs", Mode::SingleNodeWriter)), Code::InvalidArgument, "ext4 or xfs"),
        (used_as(mount("", Mode::MultiNodeMultiWriter)), Code::InvalidArgument, "volumeMode: Block"),
        (with(&[("iops", "5")], bad()), Code::InvalidArgument, "pool, iopsLimit, bandwidthLimit, encrypted"),
        (with(&[("iopsLimit", "-1")], bad()), Code::InvalidArgument, "whole number"),
        (with(&[("bandwidthLimit", "fast")], bad()), Code::InvalidArgument, "bytes per second"),
        (with(&[("encrypted", "yes")], bad()), Code::InvalidArgument, "\"true\" or \"false\""),
        (with(&[("pool", "none")], bad()), Code::InvalidArgument, "default, other"),
        (with(&[("csi.storage.k8s.io/pvc/name", "a\n")], bad()), Code::InvalidArgument, "control"),
        (CreateVolumeRequest { mutable_parameters: map(&[("pool", "other")]), ..bad() }, Code::InvalidArgument, "pool"),
        (request("bad", -1), Code::InvalidArgument, "negative"),
        (request("bad", i64::MAX), Code::OutOfRange, "at most 1 PiB"),
        (limited(MIB, used_as(mount("xfs", Mode::SingleNodeWriter))), Code::OutOfRange, "xfs needs 300 MiB"),
        (request("bad", 1_000 * GIB), Code::ResourceExhausted, "over-commit"),
        (clone("bad", 1_000 * GIB, &source), Code::ResourceExhausted, "over-commit"),
        (limited(MIB, clone("bad", MIB, &source)), Code::OutOfRange, "source needs 8 MiB"),
        (with(&[("pool", "other")], clone("bad", MIB, &source)), Code::ResourceExhausted, "needs devices"),
        (clone("bad", MIB, "nonsense"), Code::NotFound, "does not exist"),
        (clone("bad", MIB, &foreign(&source)), Code::NotFound, "another pflex cluster"),
        (restore("bad", MIB, &source), Code::NotFound, "belongs to volume source-of-bad"),
    ] {
        refused(driver.create(request).await, code, words);
    }
    driver.delete(&source).await.unwrap();
    refused(driver.create(clone("bad", MIB, &source)).await, Code::NotFound, "deleted");
    assert!(!exists(cluster, "bad"));
}

pub(super) async fn encryption_needs_the_right_key(cluster: &Cluster, driver: &Driver) {
    let right = "a".repeat(64);
    let wrong = "b".repeat(64);
    let keyed = |key: &str, request| CreateVolumeRequest { secrets: map(&[("key", key)]), ..request };
    let encrypted = |request| with(&[("encrypted", "true")], request);
    let secret = || request("secret", MIB);
    refused(driver.create(encrypted(secret())).await, Code::InvalidArgument, "provisioner-secret-name");
    refused(driver.create(keyed(&right, secret())).await, Code::InvalidArgument, "`encrypted`");
    let malformed = driver.create(keyed("hunter2", encrypted(secret()))).await;
    assert!(!format!("{malformed:?}").contains("hunter2"));
    refused(malformed, Code::InvalidArgument, "64 hexadecimal digits");

    let id = driver.create(keyed(&right, encrypted(secret()))).await.unwrap().volume_id;
    assert_eq!(show(cluster, "secret")["encrypted"], true);
    assert_eq!(driver.create(keyed(&right, encrypted(secret()))).await.unwrap().volume_id, id);
    refused(driver.create(keyed(&wrong, encrypted(secret()))).await, Code::AlreadyExists, "does not open");
    refused(driver.create(secret()).await, Code::AlreadyExists, "it is encrypted");

    let copy = |source: &str| clone("secret-copy", MIB, source);
    refused(driver.create(copy(&id)).await, Code::InvalidArgument, "it is encrypted");
    refused(driver.create(keyed(&wrong, encrypted(copy(&id)))).await, Code::InvalidArgument, "does not open");
    let plain = driver.volume("plain").await;
    refused(driver.create(keyed(&right, encrypted(copy(&plain)))).await, Code::InvalidArgument, "not encrypted");
    driver.create(keyed(&format!("{wrong}\n{right}\n"), encrypted(copy(&id)))).await.unwrap();
    assert_eq!(show(cluster, "secret-copy")["encrypted"], true);
}

pub(super) async fn a_volume_grows_and_never_shrinks(cluster: &Cluster, driver: &Driver) {
    let id = driver.volume("growing").await;
    let expand = async |id: &str, required_bytes, limit_bytes| {
        let capacity_range = Some(CapacityRange { required_bytes, limit_bytes });
        call!(driver.controller_expand_volume(ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range }))
    };
    let grown = ControllerExpandVolumeResponse { capacity_bytes: 16 * MIB, node_expansion_required: true };
    for required in [16 * MIB - 1, 16 * MIB, MIB] {
        assert_eq!(expand(&id, required, 0).await.unwrap(), grown);
    }
    refused(expand(&id, MIB, MIB).await, Code::OutOfRange, "cannot shrink");
    refused(expand(&id, 1_000 * GIB, 0).await, Code::OutOfRange, "over-commit");
    refused(expand(&id, 0, 0).await, Code::InvalidArgument, "capacity range");
    refused(expand("", GIB, 0).await, Code::InvalidArgument, "volume id");
    refused(expand(&foreign(&id), GIB, 0).await, Code::NotFound, "another pflex cluster");
    assert_eq!(show(cluster, "growing")["size_bytes"], 16 * MIB);
}

pub(super) async fn capabilities_are_confirmed_only_if_they_fit(driver: &Driver) {
    let id = driver.volume("validated").await;
    let validate = async |id: &str, volume_capabilities, parameters: &[(&str, &str)]| {
        call!(driver.validate_volume_capabilities(ValidateVolumeCapabilitiesRequest {
            volume_id: id.into(),
            volume_capabilities,
            parameters: map(parameters),
        }))
    };
    let shared = || vec![block(Mode::MultiNodeMultiWriter)];
    let reply = validate(&id, shared(), &[("pool", "default")]).await.unwrap();
    assert_eq!(reply.confirmed.unwrap().volume_capabilities, shared());
    for (reply, words) in [
        (validate(&id, vec![mount("ext4", Mode::MultiNodeMultiWriter)], &[]).await.unwrap(), "volumeMode"),
        (validate(&id, vec![mount("xfs", Mode::SingleNodeWriter)], &[]).await.unwrap(), "too small"),
        (validate(&id, shared(), &[("encrypted", "true")]).await.unwrap(), "not encrypted"),
    ] {
        assert!(reply.confirmed.is_none() && reply.message.contains(words), "{reply:?}");
    }
    refused(validate(&id, Vec::new(), &[]).await, Code::InvalidArgument, "capabilities");
    refused(validate("nonsense", shared(), &[]).await, Code::NotFound, "does not exist");
}

pub(super) async fn only_volumes_of_this_cluster_are_deleted(cluster: &Cluster, driver: &Driver) {
    let id = driver.volume("doomed").await;
    let snapshot = driver.snapshot("of-doomed", &id).await.unwrap().snapshot_id;
    refused(driver.delete("").await, Code::InvalidArgument, "volume id");
    refused(driver.delete(&foreign(&id)).await, Code::FailedPrecondition, "another pflex cluster");
    refused(driver.delete_snapshot(&foreign(&snapshot)).await, Code::FailedPrecondition, "another pflex cluster");
    for other in ["doomed", "of-doomed", &snapshot] {
        driver.delete(other).await.unwrap();
    }
    for other in ["doomed", "of-doomed", &id] {
        driver.delete_snapshot(other).await.unwrap();
    }
    assert!(exists(cluster, "doomed") && exists(cluster, "of-doomed"));

    cluster.expect(0, "volume rename doomed renamed");
    for _ in 0..2 {
        driver.delete(&id).await.unwrap();
        driver.delete_snapshot(&snapshot).await.unwrap();
    }
    assert!(!exists(cluster, "renamed") && !exists(cluster, "of-doomed"));
    refused(driver.status(&id).await, Code::NotFound, "deleted");
}
