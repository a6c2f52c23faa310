//! Unix sockets: binding over the file that a killed process left, and removing the file again.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use tokio::net::{TcpStream, UnixListener, UnixStream};

/// Removes a socket's file on drop, unless another file has replaced it.
pub(super) struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            // The next start replaces a file that is left.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Listens at `path`. An existing file is replaced only if it is a socket on which no process listens.
pub(super) async fn listen(path: &Path) -> io::Result<(SocketFile, UnixListener)> {
    if let Ok(existing) = fs::symlink_metadata(path) {
        if !existing.file_type().is_socket() {
            return Err(io::Error::new(ErrorKind::AlreadyExists, "the file exists, and is not a socket"));
        }
        if UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            fs::remove_file(path)?;
        }
    }
    let listener = UnixListener::bind(path)?;
    Ok((SocketFile { path: path.to_owned(), inode: fs::symlink_metadata(path)?.ino() }, listener))
}

pub(crate) async fn connect(path: &Path) -> io::Result<TcpStream> {
    into_tcp_stream(UnixStream::connect(path).await?)
}

/// `tls::Stream` holds a `TcpStream`, also for a Unix socket. Reading, writing, peeking and closing are the same
/// system calls for every stream socket. Only addresses and TCP options return errors.
pub(super) fn into_tcp_stream(stream: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_in_use_and_a_regular_file_are_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let first = listen(&path).await.unwrap();
        assert_eq!(listen(&path).await.err().unwrap().kind(), ErrorKind::AddrInUse);
        UnixStream::connect(&path).await.unwrap();

        fs::write(dir.path().join("file"), "data").unwrap();
        fs::rename(dir.path().join("file"), &path).unwrap();
        drop(first);
        assert_eq!(listen(&path).await.err().unwrap().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}
