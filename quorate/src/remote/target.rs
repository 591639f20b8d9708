//! How a client opens a connection.

use super::calls::PortShare;
use super::connection;
use super::handshake::{Greeting, Guard};
use super::options::ClientOptions;
use super::pipe::{Medium, Pipe};
use super::trunk::Trunks;
use super::wire::ReplicaMessage;
use crate::sockets::Duplex;
use quorate_consensus::Nanos;
use quorate_replica::Handle;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

/// A connection that has completed its handshake.
pub(super) struct Connected {
    pub(super) pipe: Pipe,
    /// The handshake's final message, which may also be a refusal.
    pub(super) welcome: ReplicaMessage,
    /// The replica's address.
    pub(super) ip: IpAddr,
}

/// What a client connects to.
#[derive(Clone, Debug)]
pub(super) enum Target {
    Network,
    /// The replica in this process, whatever the address.
    Local(Handle),
    /// The connections that all shards share, for which [`Trunks::connect`] is called instead.
    Trunks(Arc<Trunks>),
}

impl Target {
    /// Connects and runs the handshake, within `limit`.
    pub(super) async fn connect(
        self,
        address: String,
        options: ClientOptions,
        limit: Nanos,
    ) -> io::Result<Connected> {
        let Self::Local(handle) = self else {
            // Allow for the round trip that a secret's TLS handshake adds to the other three.
            let limit = if options.secret.is_some() { limit.0 / 3 * 4 } else { limit.0 };
            let attempt = async {
                let socket = TcpStream::connect(&address).await?;
                socket.set_nodelay(true)?;
                let ip = socket.peer_addr()?.ip();
                open(socket, ip, &address, &options).await
            };
            return timeout(Duration::from_nanos(limit), attempt).await?;
        };

        let (near, far) = UnixStream::pair()?;
        tokio::spawn(async move {
            let (stream, admission) =
                Greeting::accept(Box::new(far), &Guard::default()).await?.admit();
            connection::serve(stream, admission, PortShare::new(handle, None)).await;
            io::Result::Ok(())
        });
        open(near, Ipv4Addr::LOCALHOST.into(), &address, &options).await
    }
}

/// Runs the handshake on `socket`.
async fn open(
    mut socket: impl Duplex + AsFd,
    ip: IpAddr,
    address: &str,
    options: &ClientOptions,
) -> io::Result<Connected> {
    // The runtime keeps its own descriptor. This one also shuts the socket down if we fail.
    let medium = Medium::Socket(Arc::new(socket.as_fd().try_clone_to_owned()?));
    let (greeting, welcome) = Greeting::open(Box::new(&mut socket), address, options).await?;
    Ok(Connected { pipe: Pipe::new(medium, "tcp", greeting.finish())?, welcome, ip })
}
