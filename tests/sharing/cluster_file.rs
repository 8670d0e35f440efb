//! `pflex export`, `diff` and `apply` against real clusters.

use std::fs;

use super::Team;
use crate::kit::{Cluster, sites::secret_file, stderr};

#[test]
fn a_cluster_is_rebuilt_from_its_export_and_follows_the_file() {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop --quota 1GiB --iops 900 --pools default");
    let key = secret_file(&cluster, "volumes.key", &"a0".repeat(32));
    let backups = cluster.dir().join("backups");
    fs::create_dir(&backups).unwrap();
    for words in [
        "settings set rebuild.delay_ms=30min",
        "pool set-thresholds default --filling 60",
        &format!("backup target add nas {} --verify-every 7d", backups.display()),
        "schedule create nightly --at 02:30 --on mon-fri --keep 7,4",
        "schedule pause nightly",
        "backup schedule set nightly --keep-daily 3",
        &format!("volume create payroll --size 10MB --key-file {key}"),
        "volume access-limit payroll ro",
        "volume limits payroll --bandwidth 10MiB",
        "schedule assign nightly payroll",
        "label set volume payroll owner=billing",
        "snapshot create demo@monday",
    ] {
        cluster.expect(0, words);
    }
    for words in ["sdc add app", "volume create db --size 8MiB", "volume map db app --access ro"] {
        shop.ok(words);
    }
    let file = cluster.dir().join("desired.toml");
    let with_file = |words: &str| format!("{words} -f {}", file.display());
    let user = "\n[user.alice]\nrole = \"operator\"\npassword = \"env:ALICE\"\n";
    fs::write(&file, cluster.expect(0, "export") + user).unwrap();
    assert!(stderr(&cluster.run(&with_file("apply"), &[])).contains("the variable ALICE is not set"));
    let created = cluster.run_with(&with_file("apply"), &[], &[("ALICE", "correct horse")]);
    assert!(created.status.success(), "{created:?}");
    let again = cluster.run("user create alice --role monitor --if-not-exists", &[]);
    assert!(again.status.success() && stderr(&again).contains("role operator, not monitor"), "{again:?}");

    let exported = cluster.expect(0, "export");
    assert!(!exported.contains("horse") && !exported.contains("monday"), "{exported}");
    fs::write(&file, &exported).unwrap();
    cluster.expect(0, &with_file("diff --prune all"));
    assert_eq!(cluster.expect(0, &with_file("apply --prune all")), "");

    // No secret was needed so far. The new cluster takes over the backup directory.
    let new = Cluster::start();
    fs::create_dir(cluster.dir().join("secrets")).unwrap();
    secret_file(&cluster, "secrets/volumes.key", &"a0".repeat(32));
    secret_file(&cluster, "secrets/alice.password", "correct horse\r\n");
    new.expect(9, &with_file("diff"));
    new.expect(0, &with_file("apply"));
    assert_eq!(new.expect(0, "export"), exported);

    new.expect(0, "volume resize db --size 16MiB");
    new.expect(0, "volume create extra --size 4MiB");
    let drift = new.expect(9, &with_file("diff"));
    assert!(drift.contains("size \"16MiB\" -> \"8MiB\"") && !drift.contains("extra"), "{drift}");
    new.expect(4, &with_file("apply --yes"));
    new.expect(2, &with_file("apply --shrink --prune volume"));
    new.expect(0, &with_file("apply --shrink --prune volume --dry-run"));
    new.expect(0, "volume show extra");
    new.expect(0, &with_file("apply --shrink --prune volume --yes"));
    assert_eq!(new.expect(0, "export"), exported);

    shop.refused(&with_file("apply"), 4, "of project shop");
    let own = shop.ok("export");
    assert!(own.contains("[volume.db.mapping.app]") && !own.contains("payroll"), "{own}");
    fs::write(&file, "version = 1\n[volume.wal]\nsize = \"4MiB\"\nmapping.app = {}\n").unwrap();
    shop.ok(&with_file("apply --prune all --yes"));
    assert_eq!(shop.ok("volume list -o name"), "wal\n");
    cluster.expect(0, "volume show payroll");
}
