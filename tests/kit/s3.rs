//! A real S3 server on the loopback: SeaweedFS or MinIO, which `scripts/build/setup.sh` puts into the cache directory.
//!
//! The tests' own requests are signed by curl, so they share no code with the product.

use std::{
    fs::File,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::{Command, Stdio},
};

use pflex_testing::Ports;

use super::{Daemon, io::eventually};

pub(crate) const BUCKET: &str = "backups";
pub(crate) const ACCESS_KEY_ID: &str = "pflex-test";
pub(crate) const SECRET_ACCESS_KEY: &str = "q7Vd0sLk2Xw9RbT4uYhN6mZc1EaPj8Gf3KoWi5Ux";
/// The server's listeners. Each has an HTTP port and a gRPC port.
const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];

/// An S3 server that requires credentials and has one bucket; killed on drop.
pub(crate) struct S3Server {
    process: Option<Daemon>,
    dir: tempfile::TempDir,
    ports: Ports,
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.kill();
        // SeaweedFS has no setting for the paths of these sockets.
        for (service, port) in SERVICES.iter().zip((self.ports.base() + 1..).step_by(2)) {
            drop(std::fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock")));
        }
    }
}

impl S3Server {
    /// Starts the server, and returns once the bucket stores objects.
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let credentials = serde_json::json!([{"accessKey": ACCESS_KEY_ID, "secretKey": SECRET_ACCESS_KEY}]);
        let config =
            serde_json::json!({"identities": [{"name": "test", "credentials": credentials, "actions": ["Admin"]}]});
        std::fs::write(dir.path().join("s3.json"), config.to_string()).expect("the directory is writable");
        let mut server = Self { process: None, dir, ports: Ports::consecutive(2 * SERVICES.len() as u16) };
        server.restart();
        server
    }

    /// Starts MinIO, with a versioned bucket that has object lock. It cannot be restarted.
    pub(crate) fn with_object_lock() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ports = Ports::consecutive(2 * SERVICES.len() as u16);
        let mut command = Command::new(program("PFLEX_MINIO", "minio-server/bin/minio"));
        command.current_dir(&dir).env_clear().env("HOME", dir.path()).stdin(Stdio::null()).stdout(Stdio::null());
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET_ACCESS_KEY)]);
        command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        command.args(["server", "--quiet", "--address", &format!("127.0.0.1:{}", ports.base()), "data"]);
        let child = command.spawn().expect("MinIO runs; `make setup` installs it, or PFLEX_MINIO names its binary");
        let server = Self { process: Some(Daemon(child)), dir, ports };
        eventually("the S3 server creates the bucket", || {
            server.send("PUT", "", None, &["--header", "x-amz-bucket-object-lock-enabled: true"])
        });
        server
    }

    /// Ends the server with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Starts the server with the ports and the data that it had.
    pub(crate) fn restart(&mut self) {
        self.kill();
        let log = self.dir.path().join("log");
        let mut command = Command::new(program("PFLEX_WEED", "seaweedfs/bin/weed"));
        command.current_dir(self.dir.path()).env_clear().stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(File::create(&log).expect("the directory is writable"));
        command.args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=.", "-master.telemetry=false"]);
        command.args([
            "-master.peers=none",
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=100",
            "-volume.minFreeSpace=0",
        ]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.iam=false"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        for (service, port) in SERVICES.iter().zip((self.ports.base()..).step_by(2)) {
            command.args([format!("-{service}.port={port}"), format!("-{service}.port.grpc={}", port + 1)]);
        }
        let child = command.spawn().expect("SeaweedFS runs; `make setup` installs it, or PFLEX_WEED names its binary");
        let mut process = Daemon(child);
        eventually("the S3 server stores an object", || {
            let status = process.0.try_wait().expect("the process is a child");
            assert!(status.is_none(), "the S3 server exited: {}", std::fs::read_to_string(&log).unwrap_or_default());
            self.request("PUT", "", None);
            self.request("PUT", "/ready", Some(&[1; 8192]))
        });
        self.process = Some(process);
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.base())
    }

    /// Writes a credentials file with this secret, and returns its path.
    pub(crate) fn credentials_file(&self, secret: &str) -> String {
        let path = self.dir.path().join(format!("credentials-{}", secret.len()));
        let content = format!("aws_access_key_id = {ACCESS_KEY_ID}\naws_secret_access_key = {secret}\n");
        std::fs::write(&path, content).expect("the directory is writable");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("the file exists");
        path.display().to_string()
    }

    /// Returns the URL of a prefix of the bucket, followed by the flags that give access to it.
    pub(crate) fn location(&self, prefix: &str) -> String {
        let endpoint = self.endpoint();
        let credentials = self.credentials_file(SECRET_ACCESS_KEY);
        format!("s3://{BUCKET}/{prefix} --endpoint {endpoint} --credentials-file {credentials}")
    }

    /// Returns the keys and sizes of the objects under `prefix`, which must be at most 1,000.
    pub(crate) fn list(&self, prefix: &str) -> Vec<(String, u64)> {
        let query = format!("?list-type=2&prefix={}", prefix.replace('/', "%2F"));
        let listing = String::from_utf8(self.request("GET", &query, None).expect("a listing")).expect("UTF-8");
        assert!(listing.contains("<IsTruncated>false"), "{listing}");
        let field = |entry: &str, tag: &str| Some(entry.split_once(tag)?.1.split_once('<')?.0.to_owned());
        let object = |entry| Some((field(entry, "<Key>")?, field(entry, "<Size>")?.parse().ok()?));
        listing.split("<Contents>").skip(1).map(|entry| object(entry).expect("a key and a size")).collect()
    }

    pub(crate) fn get(&self, key: &str) -> Vec<u8> {
        self.request("GET", &format!("/{key}"), None).expect("the object exists")
    }

    pub(crate) fn put(&self, key: &str, content: &[u8]) {
        self.request("PUT", &format!("/{key}"), Some(content)).expect("the object is stored");
    }

    pub(crate) fn delete(&self, key: &str) {
        self.request("DELETE", &format!("/{key}"), None).expect("the object is deleted");
    }

    /// Returns the body of a successful response.
    pub(crate) fn request(&self, method: &str, path: &str, body: Option<&[u8]>) -> Option<Vec<u8>> {
        self.send(method, path, body, &[])
    }

    fn send(&self, method: &str, path: &str, body: Option<&[u8]>, flags: &[&str]) -> Option<Vec<u8>> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--fail", "--noproxy", "*", "--max-time", "30", "--request", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{ACCESS_KEY_ID}:{SECRET_ACCESS_KEY}")]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(flags);
        if let Some(body) = body {
            let upload = self.dir.path().join("upload");
            std::fs::write(&upload, body).expect("the directory is writable");
            curl.arg("--upload-file").arg(upload);
        }
        let output = curl.arg(format!("{}/{BUCKET}{path}", self.endpoint())).output().expect("curl runs");
        output.status.success().then_some(output.stdout)
    }
}

fn program(variable: &str, cached: &str) -> PathBuf {
    std::env::var(variable).map(PathBuf::from).unwrap_or_else(|_| {
        let cache = std::env::var("XDG_CACHE_HOME").or_else(|_| std::env::var("HOME").map(|home| home + "/.cache"));
        PathBuf::from(cache.expect("HOME is set")).join("pflex").join(cached)
    })
}
