//! Stand-ins for Docker or Podman, and for the containers of `pflex up --grafana`.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
};

/// The programs that the stand-in is installed as, and its state, in `HOME/bin`.
pub(crate) struct Engine(PathBuf);

impl Engine {
    pub(crate) fn install(home: &Path, program: &str) -> Self {
        let bin = home.join("bin");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kit/engine.sh");
        fs::create_dir_all(bin.join("containers")).expect("the directory is writable");
        symlink(script, bin.join(program)).expect("the name is free");
        Self(bin)
    }

    /// Returns the `run` command of each container, by the last part of its name.
    pub(crate) fn containers(&self) -> Vec<String> {
        let entries = fs::read_dir(self.0.join("containers")).expect("it was installed");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
        paths.sort();
        paths.iter().map(|path| fs::read_to_string(path).expect("a command")).collect()
    }

    pub(crate) fn has_volume(&self) -> bool {
        self.0.join("volume").exists()
    }

    /// Makes this command of the engine fail, and no other.
    pub(crate) fn fail(&self, verb: &str) {
        fs::write(self.0.join("failing"), verb).expect("the directory is writable");
    }
}

/// An HTTP server that answers every request with 200, until the test process ends.
#[derive(Clone, Default)]
pub(crate) struct Receiver(Arc<Mutex<Vec<Vec<u8>>>>);

impl Receiver {
    pub(crate) fn listen(ports: &[u16]) -> Self {
        let receiver = Self::default();
        for port in ports {
            let listener = TcpListener::bind(("127.0.0.1", *port)).expect("the port is reserved");
            let receiver = receiver.clone();
            thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(receiver.answer(&stream))));
        }
        receiver
    }

    /// Whether a request's body contained `text`.
    pub(crate) fn has(&self, text: &str) -> bool {
        let bodies = self.0.lock().expect("no test has panicked");
        bodies.iter().any(|body| memchr::memmem::find(body, text.as_bytes()).is_some())
    }

    fn answer(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let mut length = 0;
        let mut body = Vec::new();
        for line in reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
            length = line.strip_prefix("content-length: ").and_then(|value| value.parse().ok()).unwrap_or(length);
        }
        reader.take(length).read_to_end(&mut body)?;
        self.0.lock().expect("no test has panicked").push(body);
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
    }
}
