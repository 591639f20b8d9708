//! One host's part of the store: a Quorate replica and the blobs' RDMA, side by side.

use crate::catalog::{Catalog, Entry};
use crate::contents::{self, Files};
use crate::rdma::{Buffer, TIMEOUT};
use crate::{Command, SOCKET, message};
use anyhow::{Context, Result, ensure};
use quorate::{Consistency, Replica, Typed, TypedClient};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::{env, fs, thread};

const REPLICA_PORT: u16 = 7101;

struct Service {
    replica: Replica,
    catalog: TypedClient<Catalog>,
    files: Arc<Files>,
    buffer: Buffer,
    address: Ipv4Addr,
    peers: Vec<Ipv4Addr>,
}

pub fn serve(directory: &Path, id: u16, buffer_bytes: usize, init: bool) -> Result<()> {
    let hosts = env::var("HOSTS").context("set HOSTS to IPv4 addresses, separated by commas")?;
    let hosts: Vec<Ipv4Addr> = hosts.split(',').map(str::parse).collect::<Result<_, _>>()?;
    let index = usize::from(id).wrapping_sub(1);
    let address = *hosts.get(index).context("the ID must be a position in HOSTS, from 1")?;

    // The replica's memory counts against the same locked memory limit as these buffers. It pins
    // more whenever a peer connects, so ours are pinned first, and never grow.
    let buffer = Buffer::pin(address, buffer_bytes)?;
    let mut buffer_for_peers = Buffer::pin(address, buffer_bytes)?;

    fs::create_dir_all(directory)?;
    let replica = Replica::builder(id)
        .members(hosts.iter().map(|host| format!("{host}:{REPLICA_PORT}")))
        .directory(directory.join("catalog"))
        .secret(env::var("SECRET").context("set SECRET to the same value on all hosts")?)
        .rdma()
        .start(Typed::new(Catalog::default()))?;

    let files = Arc::new(Files::open(directory)?);
    let listener = TcpListener::bind((address, contents::PORT))?;
    let files_for_peers = Arc::clone(&files);
    thread::spawn(move || {
        for peer in listener.incoming().flatten() {
            if let Err(error) = files_for_peers.answer(&peer, &mut buffer_for_peers) {
                eprintln!("a peer's request failed: {error:#}");
            }
        }
    });

    if init {
        replica.handle().init().wait()?;
    }
    replica.ready().wait()?;
    // The replica has locked its directory, so an existing socket belongs to a dead process.
    let _ = fs::remove_file(directory.join(SOCKET));
    let clients = UnixListener::bind(directory.join(SOCKET))?;
    println!("serving as process {}", std::process::id());

    let catalog = replica.handle().into();
    // Each host tries its successor first, which spreads the second copies evenly.
    let peers = [&hosts[index + 1..], &hosts[..index]].concat();
    let mut service = Service { replica, catalog, files, buffer, address, peers };
    for client in clients.incoming() {
        if let Err(error) = service.answer(&client?) {
            eprintln!("cannot answer a client: {error:#}");
        }
    }
    Ok(())
}

impl Service {
    fn answer(&mut self, mut client: &UnixStream) -> Result<()> {
        client.set_read_timeout(Some(TIMEOUT))?;
        client.set_write_timeout(Some(TIMEOUT))?;
        let output = match message::read(client)? {
            Command::Put { name, length } => self.put(name, length, client).map(|()| Vec::new()),
            Command::Get { name } => self.get(&name),
            Command::Leader => {
                let leader = self.replica.handle().leader().context("there is no leader");
                leader.map(|leader| format!("{}\n", leader.0).into_bytes())
            }
        };
        let header = output.as_ref().map(Vec::len).map_err(|error| format!("{error:#}"));
        message::write(client, &header)?;
        Ok(client.write_all(&output.unwrap_or_default())?)
    }

    /// Writes both copies before it commits the entry, so the catalog never names a missing blob.
    fn put(&mut self, name: String, length: usize, mut input: impl Read) -> Result<()> {
        let limit = self.buffer.capacity();
        ensure!(length <= limit, "the blob has {length} bytes, but the limit is {limit}");
        let mut blob = vec![0; length];
        input.read_exact(&mut blob)?;

        let digest = self.files.write(&blob)?;
        let peer = first_success(&self.peers, |peer| {
            contents::store(peer, &mut self.buffer, &blob, digest).map(|()| peer)
        })?;
        let entry = Entry { digest, holders: [self.address, peer] };
        Ok(self.catalog.execute(&(name, entry)).wait()?)
    }

    fn get(&mut self, name: &String) -> Result<Vec<u8>> {
        let entry = self.catalog.query(name, Consistency::Linearizable).wait()?;
        let Entry { digest, holders } = entry.context("there is no such blob")?;
        self.files.read(digest).or_else(|_| {
            first_success(&holders, |holder| contents::fetch(holder, &mut self.buffer, digest))
        })
    }
}

fn first_success<T>(
    hosts: &[Ipv4Addr],
    mut attempt: impl FnMut(Ipv4Addr) -> Result<T>,
) -> Result<T> {
    let mut result = Err(anyhow::anyhow!("there is no other host"));
    for &host in hosts {
        result = attempt(host).with_context(|| format!("no host could help; the last was {host}"));
        if result.is_ok() {
            break;
        }
    }
    result
}
