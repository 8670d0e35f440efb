//! Import and export of raw images: their bytes, their allocation, and what is left after a failure.

use std::{
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
    process::Command,
};

use rustix::process::Signal;

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, block, eventually},
    },
    volumes::{huge_sparse_volumes::data_extents, interrupted_export_import::Running, refused},
};

/// Not a multiple of the block size.
const LENGTH: u64 = 40 * MIB + 100;
/// The MiBs of the image that hold data.
const DATA_MIBS: [u64; 3] = [1, 2, 37];

/// Writes an image with holes, stored zeros and data, and returns the bytes that its volume must have.
fn write_image(path: &Path, tail: u8) -> Vec<u8> {
    let file = fs::File::create(path).unwrap();
    file.write_all_at(&block(1).repeat(2), 2 * MIB - BLOCK).unwrap();
    file.write_all_at(&vec![0; 4 * MIB as usize], 8 * MIB).unwrap();
    file.write_all_at(&block(2), 37 * MIB).unwrap();
    file.write_all_at(&[tail], LENGTH - 1).unwrap();
    let mut bytes = fs::read(path).unwrap();
    bytes.resize(LENGTH.next_multiple_of(BLOCK) as usize, 0);
    bytes
}

/// Snapshots a volume as `NAME@a` and exports that to a pipe.
fn exported(cluster: &Cluster, name: &str) -> Vec<u8> {
    cluster.expect(0, &format!("snapshot create {name}@a"));
    let output = cluster.run(&format!("volume export {name}@a --format raw"), &[]);
    assert!(output.status.success());
    output.stdout
}

fn import_from_pipe(cluster: &Cluster, words: &str, bytes: &[u8]) -> bool {
    let mut import = Running::start(cluster, "", &format!("volume import {words} --format raw"));
    import.feed(bytes);
    import.finish()
}

struct LoopDevice(String);

impl LoopDevice {
    /// `None` without the privilege.
    fn attach(file: &Path) -> Option<Self> {
        let output = Command::new("losetup").args(["--find", "--show"]).arg(file).output().ok()?;
        output.status.success().then(|| Self(String::from_utf8_lossy(&output.stdout).trim().to_owned()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        drop(Command::new("losetup").args(["--detach", &self.0]).status());
    }
}

#[test]
fn images_keep_their_bytes_and_stay_sparse_through_files_pipes_and_devices() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let [image, copy, disk, key] = ["image", "copy", "disk", "key"].map(|name| dir.path().join(name));
    let expected = write_image(&image, 0);
    let bytes = &expected[..LENGTH as usize];
    cluster.expect(0, &format!("volume import file {} --format raw", image.display()));
    assert!(import_from_pipe(&cluster, "pipe", bytes));
    assert!(import_from_pipe(&cluster, &format!("sized --size {LENGTH}"), bytes));
    for name in ["file", "pipe", "sized"] {
        let extents = data_extents(&cluster, name);
        let mut mibs: Vec<_> = extents.iter().flat_map(|(at, length)| at / MIB..(at + length).div_ceil(MIB)).collect();
        mibs.dedup();
        assert_eq!(mibs, DATA_MIBS, "{name}");
        assert!(exported(&cluster, name) == expected, "{name} differs");
    }
    cluster.expect(0, &format!("volume export pipe@a {} --format raw", copy.display()));
    assert!(fs::read(&copy).unwrap() == expected);
    assert!(fs::metadata(&copy).unwrap().blocks() * 512 < MIB, "the export has holes");

    // The last, partial block holds data, and the volume is encrypted.
    let with_tail = write_image(&image, 7);
    let key_file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&key).unwrap();
    key_file.write_all_at("5a".repeat(32).as_bytes(), 0).unwrap();
    let encrypted = format!("volume import secret {} --format raw --key-file {}", image.display(), key.display());
    refused(&cluster, 1, &encrypted, "nothing was imported");
    let config = cluster.dir().join("sdc1/config.toml");
    let with_key = format!("volume_key_file = \"{}\"\n{}", key.display(), fs::read_to_string(&config).unwrap());
    fs::write(&config, with_key).unwrap();
    cluster.kill("sdc1");
    cluster.up(0);
    assert_eq!(cluster.json(&format!("{encrypted} -o json"))["encrypted"], true);
    assert!(exported(&cluster, "secret") == with_tail);
    assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o600);

    fs::write(&disk, vec![9; 41 * MIB as usize]).unwrap();
    let Some(device) =
        pflex_testing::found_or_skip(LoopDevice::attach(&disk), "block devices need root and a loop device")
    else {
        return;
    };
    let export = format!("volume export file@a {} --format raw", device.0);
    refused(&cluster, 2, &export, "--yes");
    cluster.expect(0, "snapshot create demo@a");
    refused(&cluster, 4, &format!("volume export demo@a {} --format raw --yes", device.0), "larger device");
    cluster.expect(0, &format!("{export} --yes"));
    cluster.expect(0, &format!("volume import device {} --format raw", device.0));
    let mut on_device = expected;
    on_device.resize(41 * MIB as usize, 9);
    assert!(exported(&cluster, "device") == on_device);
}

#[test]
fn a_refused_failed_or_interrupted_transfer_leaves_nothing_behind() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let [image, stream, qcow2] = ["image", "stream", "qcow2"].map(|name| dir.path().join(name).display().to_string());
    write_image(Path::new(&image), 0);
    fs::write(&qcow2, b"QFI\xfb\0\0\0\x03").unwrap();
    cluster.expect(0, "snapshot create demo@a");
    cluster.expect(0, &format!("volume export demo@a {stream}"));
    for (status, words, why) in [
        (4, format!("import demo {image} --format raw"), "exists"),
        (1, format!("import v {image}"), "give --format raw"),
        (1, format!("import v {stream} --format raw"), "leave out --format raw"),
        (1, format!("import v {qcow2} --format raw"), "qemu-img convert -f qcow2"),
        (1, "import v --format raw".to_owned(), "empty"),
        (1, format!("import v {image} --format raw --size 40MiB"), "--size is 41943040"),
        (2, format!("import v {image} {image} --format raw"), "one file"),
        (2, format!("import v {stream} --size 1GiB"), "for raw images"),
        (4, format!("export demo@a {image} --format raw --yes"), "exists"),
        (2, "export demo@a --format raw --since a".to_owned(), "only the changes"),
    ] {
        refused(&cluster, status, &format!("volume {words}"), why);
    }
    let data = block(1).repeat(384);
    assert!(!import_from_pipe(&cluster, "short --size 2MiB", &data));
    assert!(!import_from_pipe(&cluster, "long --size 1MiB", &data));

    let mut import = Running::start(&cluster, "", "volume import interrupted --format raw");
    import.feed(&data);
    eventually("the import begins", || cluster.is_importing().then_some(()));
    import.signal(Signal::INT);
    assert_eq!(import.exit_status(), Some(1));
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\n");

    // The file size limit fails the export when it sets the file's length.
    let limited = format!("volume export demo@a {}/limited --format raw", dir.path().display());
    assert_eq!(Running::start(&cluster, "trap '' XFSZ; ulimit -f 1024", &limited).exit_status(), Some(1));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);

    let forced = cluster.json(&format!("volume import v {qcow2} --format raw --force -o json"));
    assert_eq!(forced["size_bytes"], BLOCK);
}
