//! Replicas share the HTTP port of an application on tokio.

use super::SECRET;
use quorate::options::StorageBackend;
use quorate::streams::{AsyncStream, ByteStream, Connector, Readiness, Target};
use quorate::transport::{Channel, conformance};
use quorate::{Builder, NodeId, Replica};
use quorate_rig::machines::Counter;
use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

const UPGRADE: &[u8] =
    b"GET /replication HTTP/1.1\r\nHost: peer\r\nConnection: upgrade\r\nUpgrade: quorate\r\n\r\n";
const SWITCHING: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: quorate\r\n\r\n";
const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";

struct HttpPort {
    runtime: Handle,
    /// The sockets that the application's listener has upgraded.
    upgraded: mpsc::Receiver<TcpStream>,
    attempts: HashMap<(NodeId, Channel), JoinHandle<io::Result<TcpStream>>>,
}

impl Connector for HttpPort {
    fn connect(&mut self, target: Target, readiness: Readiness) -> io::Result<Box<dyn ByteStream>> {
        let key = (target.peer, target.channel);
        let start = || self.runtime.spawn(upgrade(target.address.to_owned()));
        let attempt = self.attempts.entry(key).or_insert_with(start);
        let joined = readiness.poll(|context| Pin::new(attempt).poll(context))?;
        self.attempts.remove(&key);
        Ok(Box::new(AsyncStream::new(joined??)))
    }

    fn accept(&mut self, readiness: Readiness) -> io::Result<Box<dyn ByteStream>> {
        let socket = readiness.poll(|context| self.upgraded.poll_recv(context))?;
        Ok(Box::new(AsyncStream::new(socket.ok_or(io::ErrorKind::BrokenPipe)?)))
    }
}

/// The length of the longest header that [`read_header`] accepts.
const HEADER_BYTES_MAX: usize = 1024;

/// Reads the header of a request or response, and not a byte more.
async fn read_header(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    while !header.ends_with(b"\r\n\r\n") && header.len() < HEADER_BYTES_MAX {
        header.push(socket.read_u8().await?);
    }
    Ok(header)
}

/// Disables Nagle's algorithm, and makes the socket fail when its other end is unreachable.
fn prepare(socket: &TcpStream) -> io::Result<()> {
    let second = Duration::from_secs(1);
    let keepalive = socket2::TcpKeepalive::new().with_time(second).with_interval(second);
    socket2::SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
    socket2::SockRef::from(socket).set_tcp_user_timeout(Some(3 * second))?;
    socket.set_nodelay(true)
}

async fn upgrade(address: String) -> io::Result<TcpStream> {
    let attempt = async {
        let mut socket = TcpStream::connect(address).await?;
        prepare(&socket)?;
        socket.write_all(UPGRADE).await?;
        if read_header(&mut socket).await? != SWITCHING {
            return Err(io::Error::other("the peer refused the upgrade"));
        }
        Ok(socket)
    };
    tokio::time::timeout(Duration::from_secs(2), attempt).await?
}

/// The application: it passes peers to the connector, and answers all other requests itself.
async fn serve(mut socket: TcpStream, upgraded: mpsc::Sender<TcpStream>) -> io::Result<()> {
    if read_header(&mut socket).await? != UPGRADE {
        return socket.write_all(NO_CONTENT.as_bytes()).await;
    }
    prepare(&socket)?;
    socket.write_all(SWITCHING).await?;
    upgraded.send(socket).await.map_err(io::Error::other)
}

/// A runtime on its own thread, which ends when this value is dropped.
struct Application {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl Application {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (running, dropped) = oneshot::channel();
        let application = Self { runtime: runtime.handle().clone(), _running: running };
        std::thread::spawn(move || runtime.block_on(dropped));
        application
    }

    /// Opens an HTTP port. Returns its address and its connector.
    fn listen(&self) -> (String, HttpPort) {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, upgraded) = mpsc::channel(16);
        self.runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, sender.clone()));
            }
        });
        (address, HttpPort { runtime: self.runtime.clone(), upgraded, attempts: HashMap::new() })
    }

    /// The addresses and the builders of `count` replicas.
    fn cluster(&self, count: u16) -> (Vec<String>, Vec<Builder>) {
        let (addresses, ports): (Vec<_>, Vec<_>) = (0..count).map(|_| self.listen()).unzip();
        let builder = |(node, port)| {
            let builder =
                Replica::builder(node).members(&addresses).storage_backend(StorageBackend::Memory);
            builder.connector(port).secret(SECRET)
        };
        let builders = (1..).zip(ports).map(builder).collect();
        (addresses, builders)
    }
}

#[test]
fn cluster_replicates_over_ports_that_also_serve_http() {
    let application = Application::start();
    let (addresses, builders) = application.cluster(3);
    let start = |builder: Builder| builder.start(Counter::default()).inspect(crate::init).unwrap();
    let replicas: Vec<_> = builders.into_iter().map(start).collect();
    for (count, replica) in (1..).zip(&replicas) {
        assert_eq!(replica.handle().propose(b"1").wait().unwrap(), format!("{count}"));
    }

    let mut browser = std::net::TcpStream::connect(&addresses[0]).unwrap();
    browser.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    browser.read_to_string(&mut response).unwrap();
    assert_eq!(response, NO_CONTENT);
}

#[test]
#[ignore = "very slow"]
fn long_async_streams_pass_the_conformance_suite() {
    let application = Application::start();
    let mut build = |count| {
        let (_, builders) = application.cluster(count);
        builders.into_iter().map(|builder| builder.build_transport().unwrap()).collect()
    };
    conformance::run(&mut build).assert_passed();
}
