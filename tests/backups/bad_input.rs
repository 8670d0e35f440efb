//! Wrong credentials, damaged backups, encryption, and where secrets must not appear.

use std::{fs, io::Read as _};

use crate::{
    backups::{
        helpers::{back_up, failure, give_volume_key, key_file, run_job, text, wait_for_cleanup},
        volume_model::{Model, noise},
    },
    kit::{
        Cluster, byte_search,
        io::MIB,
        s3::{BUCKET, S3Server, SECRET_ACCESS_KEY},
    },
};

const TARGET_KEY: u8 = 0xc3;

#[test]
fn bad_input_is_refused_and_nothing_secret_is_stored_or_shown() {
    let s3 = S3Server::start();
    let cluster = Cluster::start();
    wrong_targets_are_refused(&s3, &cluster);
    damage_is_found_and_not_built_on(&s3, &cluster);
    encrypted_data_is_not_readable_in_the_bucket(&s3, &cluster);
    secrets_are_not_shown(&cluster);
}

fn wrong_targets_are_refused(s3: &S3Server, cluster: &Cluster) {
    let add = |bucket: &str, secret: &str| {
        let endpoint = s3.endpoint();
        let credentials = s3.credentials_file(secret);
        failure(
            cluster,
            &format!("backup target add bad s3://{bucket}/x --endpoint {endpoint} --credentials-file {credentials}"),
        )
    };
    assert!(add(BUCKET, "wrong").contains("credentials"));
    assert!(add("missing", SECRET_ACCESS_KEY).contains("bucket"));
    assert_eq!(cluster.expect(0, "backup target list -o name"), "");
}

fn damage_is_found_and_not_built_on(s3: &S3Server, cluster: &Cluster) {
    cluster.expect(0, &format!("backup target add plain {}", s3.location("plain")));
    let mut db = Model::create(cluster, "db", 8 * MIB, "");
    db.write(cluster, 0, &noise(1, 4 * MIB));
    let mut damaged = Vec::new();
    for is_missing in [false, true] {
        let backup = back_up(cluster, "db", "plain");
        let id = text(&backup, "id");
        assert_eq!(backup["volumes"][0]["incremental"], false, "{backup}");
        run_job(cluster, &format!("verify {id}"));
        let (pack, _) = s3.list(&format!("plain/packs/{id}/")).into_iter().max_by_key(|(_, size)| *size).unwrap();
        if is_missing {
            s3.delete(&pack);
        } else {
            let mut content = s3.get(&pack);
            content[MIB as usize] ^= 1;
            s3.put(&pack, &content);
        }
        let is_damage = |message: String| message.contains("damaged") || message.contains("missing");
        assert!(is_damage(failure(cluster, &format!("backup verify {id} --wait"))));
        assert!(is_damage(failure(cluster, &format!("backup restore {id} --as db=broken --wait"))));
        assert!(!cluster.expect(0, "volume list").contains("broken"));
        assert!(is_damage(text(&cluster.json(&format!("backup show {id} -o json")), "damage").to_owned()));
        assert!(cluster.expect(0, "backup list").contains("DAMAGED db"));
        damaged.push(id.to_owned());
    }
    run_job(cluster, &format!("restore {} --as db=healed", text(&back_up(cluster, "db", "plain"), "id")));
    db.assert_is(cluster, "healed");
    // The warning can be ended even if the backup was removed by other means.
    s3.list(&format!("plain/backups/{}", damaged[0])).iter().for_each(|(key, _)| s3.delete(key));
    let is_reported = || String::from_utf8(cluster.run("status", &[]).stdout).unwrap().contains("is damaged");
    for id in damaged {
        assert!(is_reported());
        run_job(cluster, &format!("delete {id} --yes"));
    }
    assert!(!is_reported());
    wait_for_cleanup(cluster, 1);
}

fn encrypted_data_is_not_readable_in_the_bucket(s3: &S3Server, cluster: &Cluster) {
    let volume_key = key_file(cluster, 0x5a);
    let target_key = key_file(cluster, TARGET_KEY);
    let is_in_bucket = |prefix: &str, wanted: &[u8]| {
        let has = |bytes: &[u8]| memchr::memmem::find(bytes, wanted).is_some();
        s3.list(prefix).iter().any(|(key, _)| has(key.as_bytes()) || has(&s3.get(key)))
    };
    // Compression leaves random bytes as they are, so they can be searched for.
    let public = noise(1, 4 * MIB);
    let private = noise(2, MIB);
    assert!(is_in_bucket("plain/", &public[..64]), "the search finds data that is not encrypted");

    give_volume_key(cluster, &volume_key);
    let mut payroll = Model::create(cluster, "payroll", 4 * MIB, &format!("--key-file {volume_key}"));
    payroll.write(cluster, MIB, &private);
    let backup = back_up(cluster, "payroll", "plain");
    assert!(!is_in_bucket("plain/", &private[..64]));
    run_job(cluster, &format!("restore {} --as payroll=payroll-copy", text(&backup, "id")));
    assert_eq!(cluster.json("volume show payroll-copy -o json")["encrypted"], true);
    payroll.assert_is(cluster, "payroll-copy");

    let sealed = s3.location("sealed");
    cluster.expect(0, &format!("backup target add sealed {sealed} --key-file {target_key}"));
    let backup = back_up(cluster, "db payroll", "sealed");
    assert!(!is_in_bucket("sealed/", &public[..64]) && !is_in_bucket("sealed/", b"payroll"));
    assert!(failure(cluster, &format!("backup list --url {sealed}")).contains("key"));
    assert!(failure(cluster, &format!("backup list --url {sealed} --key-file {volume_key}")).contains("key"));
    let dir = tempfile::tempdir().unwrap();
    let id = text(&backup, "id");
    let image = dir.path().join("payroll.img");
    let keys = format!("--key-file {target_key} --volume-key-file {volume_key}");
    cluster
        .expect(0, &format!("backup restore {id} --volume payroll --file {} --url {sealed} {keys}", image.display()));
    assert_eq!(payroll.difference(&fs::read(image).unwrap()), None);
}

fn secrets_are_not_shown(cluster: &Cluster) {
    let mut forms = byte_search::encodings(&[TARGET_KEY; 32]);
    forms.extend([SECRET_ACCESS_KEY.into(), format!("{:?}", [TARGET_KEY; 32]).into()]);
    let has_secret = |bytes: &[u8]| forms.iter().any(|form| memchr::memmem::find(bytes, form).is_some());
    assert!(byte_search::in_files(&cluster.dir().join("mdm1"), &forms), "the search finds the MDM's own copy");
    assert!(!byte_search::in_files(&cluster.dir().join("sdc1"), &forms));
    assert!(!has_secret(&fs::read(cluster.dir().join("mdm1/log")).unwrap()));
    for command in ["backup target list", "backup target show sealed", "backup job list", "event list --limit 1000"] {
        assert!(!has_secret(cluster.expect(0, &format!("{command} -o json")).as_bytes()), "pflex {command}");
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("bundle.tar.gz");
    cluster.expect(0, &format!("support-bundle {}", path.display()));
    let mut bundle = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(path).unwrap()).read_to_end(&mut bundle).unwrap();
    assert!(memchr::memmem::find(&bundle, b"backup job succeeded").is_some() && !has_secret(&bundle));
}
