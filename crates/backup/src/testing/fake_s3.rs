//! A small S3 server on the loopback, with one bucket and injected faults. It does not check signatures.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use md5::{Digest as _, Md5};
use pflex_proto::pb;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;

use crate::tasks::Task;

#[derive(Clone, Debug)]
pub(crate) enum S3Fault {
    None,
    /// A status, header lines and an error code.
    Answer(u16, &'static str, &'static str),
    CutBeforeRequest,
    CutAfterEffect,
    TruncatedBody,
    CorruptUpload,
    /// A successful response that announces and sends 65 MiB.
    Oversized,
}

pub(crate) struct FakeS3 {
    pub(crate) location: pb::BackupLocation,
    state: Arc<Mutex<State>>,
    _listener: Task<()>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// Applied to requests in rotation.
    pub(crate) faults: VecDeque<S3Fault>,
    pub(crate) read_only: bool,
    /// Objects can be neither replaced nor deleted.
    pub(crate) write_once: bool,
    pub(crate) lacks_crc32c: bool,
    /// Replaces Amazon's attributes of a listing's root element.
    pub(crate) namespace: Option<&'static str>,
    /// Listings show every object as archived.
    pub(crate) is_archived: bool,
    tls: bool,
    pub(crate) requests: usize,
    pub(crate) connections: usize,
}

impl FakeS3 {
    pub(crate) async fn start(tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http{}://{}", if tls.is_some() { "s" } else { "" }, listener.local_addr().unwrap());
        let location = pb::BackupLocation { url: "s3://bucket/some/prefix".into(), endpoint, ..Default::default() };
        let state = Arc::new(Mutex::new(State { tls: tls.is_some(), ..State::default() }));
        let shared = state.clone();
        let accept = async move {
            loop {
                let stream = listener.accept().await.unwrap().0;
                let state = shared.clone();
                let tls = tls.clone();
                stream.set_nodelay(true).unwrap();
                state.lock().unwrap().connections += 1;
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, &state).await,
                        None => serve(stream, &state).await,
                    }
                });
            }
        };
        Self { location, state, _listener: Task::spawn(accept) }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: &Mutex<State>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let fault = state.lock().unwrap().next_fault();
        if matches!(fault, S3Fault::CutBeforeRequest) {
            return Ok(());
        }
        let mut body = vec![0; header(&head, "content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await?;
        if let (S3Fault::CorruptUpload, Some(byte)) = (&fault, body.last_mut()) {
            *byte ^= 1;
        }
        let ((status, content), headers) = match fault {
            S3Fault::Answer(status, headers, code) => (error(status, code, &head), headers),
            S3Fault::Oversized => ((200, vec![0; 65 << 20]), ""),
            _ => (state.lock().unwrap().execute(&head, body), ""),
        };
        let head = format!("HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n", content.len());
        let response = [head.as_bytes(), &content].concat();
        match fault {
            S3Fault::CutAfterEffect => return Ok(()),
            S3Fault::TruncatedBody => return stream.write_all(&response[..response.len() - 1]).await,
            _ => stream.write_all(&response).await?,
        }
        stream.flush().await?;
    }
}

impl State {
    fn next_fault(&mut self) -> S3Fault {
        self.requests += 1;
        self.faults.pop_front().inspect(|fault| self.faults.push_back(fault.clone())).unwrap_or(S3Fault::None)
    }

    fn execute(&mut self, head: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        let mut words = head.split(' ');
        let method = words.next().unwrap();
        let (path, query) = words.next().unwrap().split_once('?').unwrap();
        let parameter = |name: &str| {
            query.split('&').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.replace("%2F", "/")))
        };
        // As a proxy for that host.
        let path = path.trim_start_matches("http://127.0.0.1:0");
        let Some(key) = path.strip_prefix("/bucket/") else { return error(404, "NoSuchBucket", head) };
        match method {
            "GET" if key.is_empty() => self.list(&parameter("prefix").unwrap(), parameter("continuation-token")),
            "GET" => match (self.objects.get(key), header(head, "range")) {
                (None, _) => error(404, "NoSuchKey", head),
                (Some(content), None) => (200, content.clone()),
                (Some(content), Some(range)) => {
                    let (first, last) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
                    let first: usize = first.parse().unwrap();
                    let last: usize = last.parse().unwrap();
                    match content.get(first..content.len().min(last + 1)) {
                        Some(part @ [_, ..]) => (206, part.to_vec()),
                        _ => error(416, "InvalidRange", head),
                    }
                }
            },
            _ if self.read_only => error(403, "AccessDenied", head),
            _ if self.write_once && self.objects.contains_key(key) => error(409, "ObjectLockedByBucketPolicy", head),
            "PUT" if self.lacks_crc32c && header(head, "x-amz-checksum-crc32c").is_some() => {
                error(400, "InvalidArgument", head)
            }
            "PUT" if self.lacks_crc32c => {
                assert_eq!(header(head, "content-md5").unwrap(), STANDARD.encode(Md5::digest(&body)));
                self.objects.insert(key.to_owned(), body);
                (200, Vec::new())
            }
            "PUT" => {
                assert!(parameter("X-Amz-SignedHeaders").unwrap().contains("x-amz-checksum-crc32c"));
                if header(head, "x-amz-checksum-crc32c") != Some(&STANDARD.encode(crc32c::crc32c(&body).to_be_bytes()))
                {
                    return error(400, "BadDigest", head);
                }
                assert_eq!(header(head, "content-md5"), (!self.tls).then_some(&*STANDARD.encode(Md5::digest(&body))));
                self.objects.insert(key.to_owned(), body);
                (200, Vec::new())
            }
            _ => {
                self.objects.remove(key);
                (204, Vec::new())
            }
        }
    }

    fn list(&self, prefix: &str, after: Option<String>) -> (u16, Vec<u8>) {
        let mut matching =
            self.objects.iter().filter(|(key, _)| key.starts_with(prefix) && Some(*key) > after.as_ref());
        let namespace = self.namespace.unwrap_or(r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#);
        let mut xml = format!("<?xml version='1.0'?><ListBucketResult{namespace}>");
        let class = if self.is_archived { "GLACIER" } else { "STANDARD" };
        let now = jiff::Timestamp::now();
        let mut last = "";
        for (key, content) in matching.by_ref().take(1000) {
            let size = content.len();
            xml += &format!("<Contents><Key>{key}</Key><LastModified>{now}</LastModified><Size>{size}</Size>");
            xml += &format!("<Generation>1</Generation><StorageClass>{class}</StorageClass></Contents>");
            last = key;
        }
        if matching.next().is_some() {
            xml += &format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{last}</NextContinuationToken>");
        }
        (200, (xml + "</ListBucketResult>").into())
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Like real servers, the message repeats the signed request.
fn error(status: u16, code: &str, head: &str) -> (u16, Vec<u8>) {
    (status, format!("<Error><Code>{code}</Code><Message>{head}</Message></Error>").into())
}
