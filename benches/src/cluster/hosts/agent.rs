//! The process on a host. It reads a [`Request`] from each line, and prints a line with the reply.

use super::load::{self, Load};
use anyhow::{Context, Result, anyhow, ensure};
use quorate::client::ClientNetwork;
use quorate::rdma::AdapterOptions;
use quorate::status::RoleName;
use quorate::{Client, ClientOptions, Replica, Secret};
use quorate_benches_commit::{COMMAND, Nothing};
use quorate_cli::arguments::DoctorArgs;
use quorate_cli::doctor;
use quorate_transport_rdma::Adapter;
use quorate_transport_rdma::verbs::Library;
use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use std::{fmt, fs, thread};

/// Precedes a reply. All other output is text for the report.
pub(super) const REPLY_PREFIX: &str = "quorate-reply ";
/// With cores to spare, threads poll for longer than any pause between two commands.
const SPIN: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum age of a replica's status.
const STATUS_AGE_MAX: Duration = Duration::from_millis(60);

/// How a cluster replicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Mode {
    Tcp,
    Active,
    Passive,
}

impl Mode {
    pub(super) const ALL: [Self; 3] = [Self::Tcp, Self::Active, Self::Passive];
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Active => "RDMA, active",
            Self::Passive => "RDMA, passive",
        })
    }
}

/// Where commands are proposed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Origin {
    /// A `Handle` in the leader's process.
    Leader,
    /// A `Client` on the host of a follower.
    Client,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Replies with the [`Machine`], and the device of this address.
    Describe(IpAddr),
    /// Runs `quorate doctor`, and replies with its summary.
    Doctor {
        listen: Option<SocketAddr>,
        peer: Option<SocketAddr>,
        traffic_class: Option<u8>,
    },
    Start(Setup),
    /// Replies with the replica's [`State`].
    State,
    /// Starts a client.
    Connect {
        address: SocketAddr,
        uses_rdma: bool,
    },
    /// Replies with a sample.
    Load(Origin, Load),
    /// Replies twice: when commands are committed, and with the pause after a change of the leader.
    AwaitFailover,
    /// Ends the process with `SIGKILL`.
    Kill,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) node: u16,
    pub(super) members: Vec<SocketAddr>,
    pub(super) secret: [u8; 32],
    pub(super) mode: Mode,
    pub(super) durability: String,
    pub(super) election_ms: u64,
    pub(super) traffic_class: Option<u8>,
    pub(super) polls: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Machine {
    pub(super) address: IpAddr,
    pub(super) processor: String,
    pub(super) cores: usize,
    pub(super) load_average: f64,
    /// The name of the RDMA device, or why there is none.
    pub(super) device: Result<String, String>,
    pub(super) is_iwarp: bool,
    /// Whether the device is software, or unknown to the kernel.
    pub(super) is_emulated: bool,
}

/// What must not change during a measurement.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) leads: bool,
    reconnects: u64,
    /// Why the replica does not run in its mode.
    pub(super) obstacle: Option<String>,
}

impl State {
    pub(super) fn change_since(&self, before: &Self) -> &str {
        match &self.obstacle {
            Some(obstacle) => obstacle,
            None if self.leads != before.leads => "the leader has changed",
            None => "a link has reconnected",
        }
    }
}

pub(crate) fn run() -> Result<()> {
    let (sender, requests) = std::sync::mpsc::sync_channel(1);
    thread::spawn(move || {
        let _ = std::io::stdin().lines().map_while(Result::ok).try_for_each(|it| sender.send(it));
        // Also in the middle of a request.
        std::process::exit(0);
    });

    let mut running = None;
    for request in requests {
        reply(serve(serde_json::from_str(&request)?, &mut running));
    }
    Ok(())
}

fn reply(result: Result<Value>) {
    println!("{REPLY_PREFIX}{}", json!(result.map_err(|error| format!("{error:#}"))));
}

fn serve(request: Request, running: &mut Option<Running>) -> Result<Value> {
    let started = running.as_mut().context("no replica runs");
    Ok(match request {
        Request::Describe(address) => json!(describe(address)?),
        Request::Doctor { listen, peer, traffic_class } => json!(doctor::examine(&DoctorArgs {
            dir: Some(".".into()),
            quick: listen.or(peer).is_some(),
            listen: listen.map(|address| address.to_string()),
            peer: peer.map(|address| address.to_string()),
            traffic_class,
            ..DoctorArgs::default()
        })?),
        Request::Start(setup) => {
            *running = Some(Running::start(setup)?);
            Value::Null
        }
        Request::State => json!(started?.state()),
        Request::Connect { address, uses_rdma } => json!(started?.connect(address, uses_rdma)?),
        Request::Load(origin, load) => json!(started?.measure(origin, load)?),
        Request::AwaitFailover => {
            let running = started?;
            running.client = None;
            json!(load::failover(&running.replica.handle(), || reply(Ok(Value::Null)))?)
        }
        Request::Kill => json!(kill_process(getpid(), Signal::KILL)?),
    })
}

fn describe(address: IpAddr) -> Result<Machine> {
    std::net::UdpSocket::bind((address, 0))
        .with_context(|| format!("{address} is not an address of this host: see `ip address`"))?;
    let processors = fs::read_to_string("/proc/cpuinfo")?;
    let model = processors.lines().find_map(|line| line.strip_prefix("model name\t: "));
    let load = fs::read_to_string("/proc/loadavg")?;

    let options = AdapterOptions { address: Some(address), ..AdapterOptions::default() };
    let adapter = Library::load().and_then(|library| {
        let adapter = Adapter::open(&library, &options)?;
        adapter.queue_pair()?;
        adapter.listen()?;
        Ok(adapter)
    });
    let device = adapter.as_ref().map(Adapter::device);
    let is_emulated = device.is_ok_and(|device| {
        // The drivers `rdma_rxe` and `siw` describe their devices with these words.
        let file = format!("/sys/class/infiniband/{}/node_desc", device.name());
        let Ok(description) = fs::read_to_string(file) else { return true };
        ["rxe", "siw", "Software iWARP"].iter().any(|word| description.contains(word))
    });
    Ok(Machine {
        address,
        processor: model.unwrap_or(std::env::consts::ARCH).into(),
        cores: thread::available_parallelism()?.get(),
        load_average: load.split(' ').next().unwrap_or_default().parse()?,
        device: device.map(|device| device.name().into()).map_err(ToString::to_string),
        is_iwarp: device.is_ok_and(|device| device.is_iwarp()),
        is_emulated,
    })
}

struct Running {
    setup: Setup,
    replica: Replica,
    /// The request to create the cluster, which ends when it is dropped.
    _init: Option<quorate::Pending<quorate::members::Initialized>>,
    client: Option<Client>,
}

impl Setup {
    /// The clients of a benchmark are its own agents, so their secret may follow from the other.
    fn client_secret(&self) -> Secret {
        Secret::new([&self.secret[..], b"for clients"].concat())
    }
}

impl Running {
    fn start(setup: Setup) -> Result<Self> {
        // The log of the previous cluster. A passive follower keeps only its fence proof there.
        let is_passive = setup.mode == Mode::Passive;
        let _ = fs::remove_dir_all("log");

        let Setup { election_ms, polls, traffic_class, .. } = setup;
        let own = setup.members[usize::from(setup.node) - 1];
        let mut builder = Replica::builder(setup.node)
            .members(setup.members.iter().map(ToString::to_string))
            .clients(SocketAddr::new(own.ip(), own.port() + 1).to_string())
            .secret(setup.secret)
            .client_secret(setup.client_secret())
            .medium(setup.durability.parse().map_err(|error| anyhow!("{error}"))?)
            .directory(if is_passive { "proof" } else { "log" })
            .adjust(move |options| {
                let election = Duration::from_millis(election_ms);
                options.heartbeat_interval = election / 8;
                options.election_timeout_min = election;
                options.election_timeout_max = election * 2;
                options.passive = is_passive;
                if polls {
                    options.spin = SPIN;
                }
            });
        if setup.mode != Mode::Tcp {
            builder = builder.rdma_with(AdapterOptions { traffic_class, ..Default::default() });
        }
        let replica = builder.start(Nothing)?;
        // Each measurement has a new cluster, whose other members may start later.
        let _init =
            (setup.node == 1).then(|| replica.handle().init_with(Duration::ZERO, Duration::MAX));
        Ok(Self { replica, _init, setup, client: None })
    }

    fn state(&self) -> State {
        thread::sleep(STATUS_AGE_MAX);
        let status = self.replica.status();
        let leads = status.role == RoleName::Leader;
        let carrier = if self.setup.mode == Mode::Tcp { "tcp" } else { "rdma" };

        let mut obstacle = status.leader.is_none().then(|| "there is no leader".to_owned());
        for peer in &status.peers {
            let link = &peer.link;
            if !link.data_up || !link.control_up || link.carrier != carrier {
                obstacle = Some(format!(
                    "host {} does not reach host {} over {carrier}: {}",
                    status.node, peer.node, link.last_error
                ));
            } else if leads && self.setup.mode == Mode::Passive && !peer.passive {
                obstacle = Some(format!("the follower on host {} is not passive", peer.node));
            }
        }
        let reconnects = status.peers.iter().map(|peer| peer.link.reconnects).sum();
        State { leads, reconnects, obstacle }
    }

    fn connect(&mut self, address: SocketAddr, uses_rdma: bool) -> Result<()> {
        let mut options = ClientOptions::new([address.to_string()]);
        options.secret = Some(self.setup.client_secret());
        options.network = if uses_rdma { ClientNetwork::Rdma } else { ClientNetwork::Tcp };
        options.traffic_class = self.setup.traffic_class;
        if self.setup.polls {
            options.spin = SPIN;
        }

        let client = self.client.insert(Client::with_options(options)?);
        let carrier = if uses_rdma { "rdma" } else { "tcp" };
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while client.carrier() != Some(carrier) {
            ensure!(Instant::now() < deadline, "a client cannot reach {address} over {carrier}");
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn measure(&self, origin: Origin, load: Load) -> Result<load::Sample> {
        if origin == Origin::Leader {
            let handle = self.replica.handle();
            return load.run(self.setup.polls, || Ok(handle.propose(&COMMAND)));
        }
        let client = self.client.as_ref().context("no client is connected")?;
        let carrier = client.carrier();
        load.run(self.setup.polls, || {
            ensure!(client.carrier() == carrier, "the client has lost its connection");
            Ok(client.propose(&COMMAND))
        })
    }
}
