//! The listening unix socket. Its file mode is the only access control that CSI has.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        UnixListener, UnixSocket, UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_util::{codec::FramedRead, io::StreamReader};
use tonic::transport::server::Connected;

use super::authority::AuthorityRewriter;

/// The sidecars share the plugin's user or group.
const MODE: u32 = 0o660;
/// The kubelet opens a connection for each call.
const BACKLOG: u32 = 1024;
/// Back-off after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A listening socket and its path.
pub(super) struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Listens at `path`, replacing the socket of a process that has died, but no other file.
    pub(super) async fn listen(path: &Path) -> Result<Self, String> {
        let listener = remove_stale(path).await.and_then(|()| bind(path));
        let listener = listener.map_err(|error| format!("cannot listen on {}: {error}", path.display()))?;
        Ok(Self { listener, path: path.to_owned() })
    }

    /// Accepts connections for as long as the stream is polled.
    pub(super) fn connections(&self) -> impl Stream<Item = io::Result<Connection>> {
        futures::stream::unfold(&self.listener, |listener| async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => return Some((Ok(Connection::new(stream)), listener)),
                    Err(error) => tracing::warn!(%error, "cannot accept a connection"),
                }
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        })
    }

    /// Removes the socket's file. If that fails, the next start does it.
    pub(super) fn remove(&self) {
        drop(fs::remove_file(&self.path));
    }
}

async fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() => {}
        Ok(_) => return Err(io::Error::other("the file exists and is not a socket")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    }
    match UnixStream::connect(path).await {
        Ok(_) => Err(io::Error::other("another plugin is serving it; stop that one first")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) => Err(error),
    }
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    // No client can connect before `listen`, whatever the umask is.
    fs::set_permissions(path, Permissions::from_mode(MODE))?;
    socket.listen(BACKLOG)
}

/// An accepted connection, whose requests pass through an [`AuthorityRewriter`].
pub(super) struct Connection {
    reader: StreamReader<FramedRead<OwnedReadHalf, AuthorityRewriter>, Bytes>,
    writer: OwnedWriteHalf,
}

impl Connection {
    fn new(stream: UnixStream) -> Self {
        let (reader, writer) = stream.into_split();
        Self { reader: StreamReader::new(FramedRead::new(reader, AuthorityRewriter::new())), writer }
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
