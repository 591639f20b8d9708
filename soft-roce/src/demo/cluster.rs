//! The demo's three replicas. We control them through the server binary and its Redis port instead
//! of linking the server, which keeps this crate quick to build.

use anyhow::{Context, Result, bail, ensure};
use quorate_soft_roce::programs;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const NODES: [usize; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Cluster<'a> {
    server: &'a Path,
    interrupted: &'a AtomicBool,
    pub(super) peer_ports: [u16; 3],
    pub(super) client_ports: [u16; 3],
    running: BTreeMap<usize, Child>,
    directory: TempDir,
}

impl<'a> Cluster<'a> {
    /// Starts a new cluster. With `public_ports`, it accepts clients on all interfaces.
    pub(super) fn create(
        server: &'a Path,
        device: &str,
        nvdimm: Option<&Path>,
        public_ports: Option<[u16; 3]>,
        interrupted: &'a AtomicBool,
    ) -> Result<Self> {
        let parent = nvdimm.map_or_else(std::env::temp_dir, Path::to_path_buf);
        let [peer_ports, client_ports] = free_ports()?;
        let client_ports = public_ports.unwrap_or(client_ports);
        let directory = TempDir::with_prefix_in("quorate-demo-", parent)?;
        let mut cluster = Self {
            server,
            interrupted,
            peer_ports,
            client_ports,
            running: BTreeMap::new(),
            directory,
        };

        let storage_backend = if nvdimm.is_some() { "dax" } else { "emulated" };
        let listen = if public_ports.is_some() { "0.0.0.0" } else { "127.0.0.1" };
        let member = |node: usize| {
            let (peer, client) = (peer_ports[node - 1], client_ports[node - 1]);
            format!("{{ node = {node}, peer = '127.0.0.1:{peer}', client = '127.0.0.1:{client}' }}")
        };
        for node in NODES {
            // An emulated CPU is slow, so heartbeats and polling must leave it time for the work.
            let config = format!(
                "member = [{}]\n\
                 [replica]\nnode = {node}\ndirectory = {:?}\nstorage_backend = \
                 '{storage_backend}'\n\
                 transport = 'rdma'\ntrusted_network = true\n\
                 [rdma]\ndevice = '{device}'\n\
                 [client]\nlisten = '{listen}:{}'\n\
                 value_bytes_max = '1MiB'\n\
                 [timers]\nheartbeat = '250ms'\nelection_timeout = '3s'\n\
                 [unstable]\nsegment_bytes = '16MiB'\nspin = 0\n",
                NODES.map(member).join(", "),
                cluster.file(node, "data"),
                client_ports[node - 1],
            );
            fs::write(cluster.file(node, "toml"), config)?;
            cluster.start(node)?;
        }
        cluster.wait(Self::check_links)?;
        cluster.admin("init")?;
        Ok(cluster)
    }

    fn file(&self, node: usize, extension: &str) -> PathBuf {
        self.directory.path().join(format!("{node}.{extension}"))
    }

    pub(super) fn start(&mut self, node: usize) -> Result<()> {
        let mut command = Command::new(self.server);
        command.args(["serve", "--stop-with-stdin", "--config"]).arg(self.file(node, "toml"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(self.file(node, "log"))?);
        self.running.insert(
            node,
            command.spawn().context(
                "cannot start the `quorate` server (use --server to choose another binary)",
            )?,
        );
        Ok(())
    }

    pub(super) fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.running.remove(&node) {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }

    /// Retries one of the server's commands until it succeeds, and returns its output.
    pub(super) fn admin(&mut self, command: &str) -> Result<String> {
        self.wait(|this| {
            programs::run(
                Command::new(this.server).args([command, "--config"]).arg(this.file(1, "toml")),
            )
        })
    }

    /// Waits until the running replicas have a leader, and all links between them use RDMA.
    pub(super) fn wait_for_leader(&mut self) -> Result<usize> {
        self.wait(|this| {
            this.check_links()?;
            let leads = |node: &usize| this.status(*node).is_ok_and(|it| it["role"] == "leader");
            this.running.keys().copied().find(leads).context("no leader has been elected")
        })
    }

    fn wait<T>(&mut self, attempt: impl Fn(&Self) -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let result = attempt(self);
            if result.is_ok()
                || Instant::now() > deadline
                || self.interrupted.load(Ordering::Relaxed)
            {
                return result;
            }
            let exited =
                self.running.iter_mut().find_map(|(node, it)| Some((*node, it.try_wait().ok()??)));
            if let Some((node, status)) = exited {
                bail!(
                    "replica {node} exited unexpectedly ({status}):\n{}",
                    fs::read_to_string(self.file(node, "log"))?
                );
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn check_links(&self) -> Result<()> {
        let (links, count) = (self.links()?, self.running.len());
        ensure!(
            links.len() == count * (count - 1),
            "some replicas do not list all of their peers yet"
        );
        for link in links {
            let is_up = link["data_up"] == true && link["control_up"] == true;
            let is_rdma = link["transport"] == "rdma" && link["control_transport"] == "rdma";
            ensure!(
                is_up,
                "a link between two replicas is still down, perhaps because this host is \
                 overloaded: {link}"
            );
            ensure!(
                is_rdma,
                "a link between two replicas does not use RDMA: {}",
                link["last_error"]
            );
        }
        Ok(())
    }

    /// Counts how often the links between the running replicas have fallen back to TCP.
    pub(super) fn fallbacks(&self) -> Result<u64> {
        self.links()?
            .iter()
            .map(|link| {
                link["fallbacks"].as_u64().context(
                    "the `quorate` binary is too old for this demo, because its status has no \
                 `fallbacks` counter. Rebuild it",
                )
            })
            .sum()
    }

    fn links(&self) -> Result<Vec<Value>> {
        let mut links = Vec::new();
        for node in self.running.keys() {
            let status = self.status(*node)?;
            let peers = status["peers"].as_array().into_iter().flatten();
            let running = peers.filter(|peer| self.running.keys().any(|it| peer["node"] == *it));
            links.extend(running.map(|peer| peer["link"].clone()));
        }
        Ok(links)
    }

    fn status(&self, node: usize) -> Result<Value> {
        Ok(serde_json::from_str(&self.call(node, &["QUORATE", "STATUS"])?)?)
    }

    /// Retries an idempotent Redis command until it succeeds. An emulated CPU on a busy host can
    /// stall for long enough to cause an election.
    pub(super) fn insist(&mut self, node: usize, words: &[&str]) -> Result<String> {
        self.wait(|this| this.call(node, words))
    }

    /// Sends a Redis command whose reply is a string.
    fn call(&self, node: usize, words: &[&str]) -> Result<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.client_ports[node - 1]))
            .with_context(|| format!("cannot connect to replica {node}"))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut request = format!("*{}\r\n", words.len());
        request.extend(words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())));
        stream.write_all(request.as_bytes())?;

        let (mut stream, mut header) = (BufReader::new(stream), String::new());
        stream.read_line(&mut header)?;
        match header.trim_end().split_at_checked(1) {
            Some(("+", text)) => Ok(text.into()),
            Some(("$", length)) if length != "-1" => {
                Ok(std::io::read_to_string(stream.take(length.parse()?))?)
            }
            _ => bail!(
                "replica {node} sent the unexpected reply {header:?} to {}",
                words[..2].join(" ")
            ),
        }
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        NODES.into_iter().for_each(|node| self.kill(node));
    }
}

fn free_ports() -> Result<[[u16; 3]; 2]> {
    // Keep all listeners open until we are done, so that no port is assigned twice.
    let (mut ports, mut held) = ([[0; 3]; 2], Vec::new());
    for port in ports.as_flattened_mut() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        *port = listener.local_addr()?.port();
        held.push(listener);
    }
    Ok(ports)
}
