//! Rows 11 and 12: three etcd members, and a gRPC client for them.

use super::programs::Program;
use super::servers::{KEYS, rate, sets};
use super::{Comparison, interleave};
use crate::load::{Load, Recorder, Server, key};
use crate::process::{Process, loopback, unused, wait_for};
use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes};
use h2::client::SendRequest;
use http::{Request, Uri};
use quorate_benches_report::{Conditions, Sample, Turn, Unit, Work};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const IN_FLIGHT: usize = 1024;
const VALUE: [u8; 256] = [b'x'; 256];

pub(super) fn few_connections(run: &mut Comparison) -> Result<()> {
    let (turns, conditions) = rates(run, 11, 16)?;
    let cpu = |sample: Sample| Sample::from(sample.cpu_us.unwrap_or(f64::NAN));
    let turns = turns.iter().map(|turn| Turn { ours: cpu(turn.ours), peer: turn.peer.map(cpu) });
    let work = Work::new(11, "SET 16×64, CPU", "etcd", Unit::Microseconds);
    run.record(work, turns.collect(), conditions);
    Ok(())
}

pub(super) fn many_connections(run: &mut Comparison) -> Result<()> {
    rates(run, 12, IN_FLIGHT).map(drop)
}

fn rates(run: &mut Comparison, row: u8, connections: usize) -> Result<(Vec<Turn>, Conditions)> {
    let (etcd, cluster) = (Etcd::start(run)?, run.cluster("file")?);
    let depth = IN_FLIGHT / connections;
    let load = Load { value_bytes: VALUE.len(), ..sets(connections, depth, run.args.time) };
    let client = |sender, _, recorder| run_connection(sender, depth, recorder);
    let ours = || load.run(&cluster.server()?).map(rate);
    let peer = || load.run_with(&etcd.server()?, handshake, client).map(rate);
    let (turns, conditions) = run.observe(|| interleave(run.args.turns, ours, peer))?;

    let name = format!("SET {connections}×{depth}, file");
    let work = Work::new(row, &name, "etcd", Unit::CommandsPerSecond);
    run.record(work, turns.clone(), conditions);
    Ok((turns, conditions))
}

/// Three members with default settings. Dropping it kills them and deletes the data.
struct Etcd {
    members: Vec<Process>,
    addresses: Vec<String>,
    directory: TempDir,
}

impl Etcd {
    fn start(run: &mut Comparison) -> Result<Self> {
        let program = run.require(Program::Etcd)?;
        let directory = TempDir::new_in(&run.directory)?;
        let mut etcd = Self { members: Vec::new(), addresses: Vec::new(), directory };
        let peer_url = |member| format!("http://{}", loopback(run.port(10 + member)));
        let initial = [0, 1, 2].map(|member| format!("m{member}={}", peer_url(member))).join(",");

        for member in 0..3 {
            let address = unused(loopback(run.port(member)))?;
            let (client, peer) = (format!("http://{address}"), peer_url(member));
            let mut command = Command::new(&program);
            command
                .args(["--name", &format!("m{member}"), "--initial-cluster", &initial])
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .args(["--logger", "zap", "--log-level", "error"])
                .current_dir(&etcd.directory)
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            etcd.members.push(Process::start(command)?);
            etcd.addresses.push(address);
        }
        etcd.server()?;
        Ok(etcd)
    }

    /// The cluster, with the address of its current leader.
    fn server(&self) -> Result<Server> {
        let leader = || self.addresses.iter().find(|address| is_leader(address).unwrap_or(false));
        let address = wait_for("an etcd leader", leader)?.clone();
        Server::among(address, &self.addresses, &self.members)
    }
}

fn is_leader(address: &str) -> Result<bool> {
    let mut stream = std::net::TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    Ok(std::io::read_to_string(stream)?.contains("\netcd_server_is_leader 1"))
}

async fn handshake(stream: TcpStream) -> Result<SendRequest<Bytes>> {
    let (sender, mut connection) = h2::client::handshake(stream).await?;
    let mut pings = connection.ping_pong().context("the connection cannot send pings")?;
    tokio::spawn(connection);
    pings.ping(h2::Ping::opaque()).await?;
    Ok(sender)
}

/// Keeps `depth` independent calls in flight, as etcd's own benchmark does.
async fn run_connection(
    sender: SendRequest<Bytes>,
    depth: usize,
    recorder: Recorder,
) -> Result<()> {
    let uri = Uri::from_static("http://localhost/etcdserverpb.KV/Put");
    let mut callers = JoinSet::new();
    for _ in 0..depth {
        let (sender, uri, recorder) = (sender.clone(), uri.clone(), recorder.clone());
        callers.spawn_local(async move {
            loop {
                let sent = Instant::now();
                put(sender.clone(), &uri).await?;
                if !recorder.record(sent, 1) {
                    return Ok(());
                }
            }
        });
    }
    callers.join_all().await.into_iter().collect()
}

async fn put(sender: SendRequest<Bytes>, uri: &Uri) -> Result<()> {
    let request = Request::post(uri).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(())?;
    let (response, mut stream) = sender.ready().await?.send_request(request, false)?;
    stream.send_data(put_request(), true)?;

    let (head, mut body) = response.await?.into_parts();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    // An error can arrive without a body, and then has its status in the headers.
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
    ensure!(is_ok, "etcd rejected a write: {trailers:?}");
    Ok(())
}

/// An uncompressed gRPC message with a `PutRequest` for a random key.
fn put_request() -> Bytes {
    let key = key(fastrand::u64(..KEYS));
    // Protobuf fields 1 and 2, each with its length as a varint.
    let key_header = [0x0a, key.len() as u8];
    let value_header = [0x12, VALUE.len() as u8 | 0x80, (VALUE.len() >> 7) as u8];
    let fields = [&key_header, key.as_bytes(), &value_header, &VALUE].concat();

    let mut message = vec![0];
    message.put_u32(fields.len() as u32);
    message.extend(fields);
    message.into()
}
