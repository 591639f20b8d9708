//! Forwards TCP connections to a server over RDMA.

use quorate_transport_rdma::stream::{Endpoint, TokioStream};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// Opens a stream to `target` for each connection that `listener` accepts.
pub(crate) async fn forward(listener: TcpListener, endpoint: Endpoint, target: SocketAddr) {
    while let Ok((socket, _)) = listener.accept().await {
        tokio::spawn(relay(socket, endpoint.clone(), target));
    }
}

/// Copies data in both directions until either side closes.
async fn relay(mut socket: TcpStream, endpoint: Endpoint, to: SocketAddr) -> std::io::Result<u64> {
    socket.set_nodelay(true)?;
    let stream = endpoint.connect(None, to, &[], Duration::from_secs(1)).await?;
    let (mut replies, mut requests) = tokio::io::split(TokioStream::new(stream)?);
    let (mut reader, mut writer) = socket.split();
    tokio::select! {
        ended = tokio::io::copy(&mut reader, &mut requests) => ended,
        ended = tokio::io::copy(&mut replies, &mut writer) => ended,
    }
}
