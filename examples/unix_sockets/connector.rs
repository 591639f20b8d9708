use quorate::streams::{ByteStream, Connector, Readiness, Target, UnixListener, UnixStream};
use std::os::unix::fs::FileTypeExt;
use std::{fs, io};

/// Connects replicas over Unix sockets. A member's address is the path of its socket.
pub(crate) struct UnixSockets(UnixListener);

impl UnixSockets {
    /// Listens at `path`, first removing any stale socket that an earlier run left behind.
    pub(crate) fn bind(path: &str) -> io::Result<Self> {
        let is_socket = fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        UnixListener::bind(path).map(Self)
    }
}

impl Connector for UnixSockets {
    fn connect(&mut self, target: Target, _: Readiness) -> io::Result<Box<dyn ByteStream>> {
        Ok(Box::new(UnixStream::connect(target.address)?))
    }

    fn accept(&mut self, readiness: Readiness) -> io::Result<Box<dyn ByteStream>> {
        readiness.watch(&self.0)?;
        Ok(Box::new(self.0.accept()?.0))
    }
}
