//! The agent that `quorate bench` runs on each host, in a scratch directory.

mod load;

use crate::arguments::DoctorArgs;
use crate::bench::hardware;
use crate::bench::protocol::{Mode, Request, Setup, State, reply};
use crate::config::TransportKind;
use crate::doctor;
use anyhow::{Context as _, Result, anyhow, ensure};
use quorate::status::RoleName;
use quorate::{BytesMut, CheckpointView, Context, Pending, Replica, StateMachine};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, io, thread};

/// How long threads poll if there are spare cores. It is longer than any pause between two
/// commands.
const SPIN: Duration = Duration::from_secs(2);
/// A replica publishes its status at least this often.
const STATUS_AGE_MAX: Duration = Duration::from_millis(60);

/// Serves the requests on standard input. The process exits when that closes, even in the middle of
/// a request, so that it cannot outlive `quorate bench`.
pub(crate) fn run() -> Result<ExitCode> {
    // The agent deletes logs in its working directory.
    ensure!(
        fs::exists("quorate-bench")?,
        "this is an internal command that `quorate bench` starts on each host: run `quorate \
         bench` instead"
    );
    let (sender, requests) = std::sync::mpsc::channel();
    thread::spawn(move || {
        let _ = io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
        std::process::exit(0);
    });
    let mut running = None;
    for request in requests {
        reply(serve(Request::parse(&request)?, &mut running));
    }
    Ok(ExitCode::SUCCESS)
}

fn serve(request: Request, running: &mut Option<Running>) -> Result<Value> {
    let started = running
        .as_ref()
        .context("the benchmark agent has not started a replica yet; please report this bug");
    Ok(match request {
        Request::Describe(address) => json!(hardware::describe(address)?),
        Request::Doctor { device, quick } => {
            let args = DoctorArgs {
                dir: Some(".".into()),
                device: Some(device),
                transport: Some(TransportKind::Rdma),
                quick,
                ..DoctorArgs::default()
            };
            json!(doctor::examine(&args, &crate::server::NoServer)?)
        }
        Request::CheckLink(setup) => json!(hardware::check_link(&setup)?),
        Request::Start(setup) => {
            *running = Some(Running::start(setup)?);
            Value::Null
        }
        Request::State => json!(started?.state()?),
        Request::Load(load) => {
            let Running { replica, setup, .. } = started?;
            json!(load::measure(&replica.handle(), load, setup.polls)?)
        }
        Request::AwaitFailover => {
            json!(load::failover(&started?.replica.handle(), || reply(Ok(Value::Null)))?)
        }
        Request::Kill => json!(kill_process(getpid(), Signal::KILL)?),
    })
}

/// A stateless state machine. It supports checkpoints so that the log gets trimmed.
struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    fn checkpoint(&self, _: u32) -> Option<CheckpointView> {
        Some(CheckpointView::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: u32) -> io::Result<()> {
        Ok(())
    }
}

struct Running {
    setup: Setup,
    replica: Replica,
    /// The request to create the cluster. Dropping it would cancel it.
    _init: Option<Pending<quorate::members::Initialized>>,
}

impl Running {
    fn start(setup: Setup) -> Result<Self> {
        // Delete the previous cluster's log, but keep a passive follower's fence proof so that it
        // can be reused.
        let _ = fs::remove_dir_all("scratch-log");
        let is_passive = setup.mode == Mode::PassiveRdma;
        let Setup { election_timeout, polls, .. } = setup;
        let builder = setup
            .builder()
            .storage_backend(setup.storage_backend.parse().map_err(|error| anyhow!("{error}"))?)
            .directory(if is_passive { "proof" } else { "scratch-log" })
            .adjust(move |options| {
                options.heartbeat_interval = election_timeout / 8;
                options.election_timeout_min = election_timeout;
                options.request_timeout = load::TIMEOUT;
                options.unstable.passive = is_passive;
                if polls {
                    options.unstable.spin = SPIN;
                }
            });
        let replica = builder.start(Nothing)?;
        let _init =
            (setup.node == 1).then(|| replica.handle().init_with(Duration::ZERO, Duration::MAX));
        Ok(Self { setup, replica, _init })
    }

    /// Fails if any link has ever fallen back to TCP.
    fn state(&self) -> Result<State> {
        thread::sleep(STATUS_AGE_MAX);
        let status = self.replica.status();
        let leads = status.role == RoleName::Leader;
        let mut obstacle = status.leader.is_none().then(|| {
            "there is no leader. Check the network, or raise --election-timeout".to_owned()
        });
        for peer in &status.peers {
            let (link, reason) = (&peer.link, &peer.link.last_error);
            let name = format!("the link from host {} to host {}", status.node, peer.node);
            ensure!(
                link.fallbacks == 0,
                "{name} fell back to TCP: {reason}. Run `quorate doctor` on both hosts, and check \
                 the RDMA network"
            );
            if !link.data_up || !link.control_up {
                let detail = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
                obstacle = Some(format!(
                    "{name} is down{detail}. Check the network and any firewall between the hosts"
                ));
            } else if leads && self.setup.mode == Mode::PassiveRdma && !peer.passive {
                obstacle = Some(format!(
                    "the follower on host {} has not switched to passive mode. Run `quorate \
                     doctor` on that host",
                    peer.node
                ));
            }
        }
        let reconnects = status.peers.iter().map(|peer| peer.link.reconnects).sum();
        let sends_messages_over_tcp =
            status.peers.iter().any(|it| it.link.control_transport == "tcp");
        Ok(State {
            leads,
            ballot: status.ballot.to_string(),
            reconnects,
            sends_messages_over_tcp,
            obstacle,
        })
    }
}
