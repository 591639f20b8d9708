//! A cluster of three replicas, on three hosts or on one.

use crate::{REPLICAS, STEP_TIMEOUT, client_port};
use anyhow::{Context, Result};
use quorate::status::{RoleName, Status};
use quorate_cli::admin::init::{Grace, InitReply};
use quorate_soft_roce::{Host, Lab, Program, Running};
use quorate_support::server::client::Client;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering};

/// Number of log lines that are printed after a failure.
const LOG_LINES: usize = 60;
/// DSCP 26, which is common for RoCE.
pub(crate) const TRAFFIC_CLASS: u8 = 104;

/// Three replicas, either one on each of a lab's hosts or all on its only host. Dropping this kills
/// them, but their data is kept until the lab is dropped.
pub(crate) struct Cluster<'a> {
    pub(crate) lab: &'a Lab,
    name: String,
    pub(crate) transport: &'static str,
    pub(crate) storage_backend: &'static str,
    pub(crate) followers: &'static str,
    running: BTreeMap<u16, Running>,
}

impl<'a> Cluster<'a> {
    /// Runs `test` on a new cluster. Prints status and logs of the replicas after a failure.
    pub(crate) fn with(
        lab: &'a Lab,
        transport: &'static str,
        storage_backend: &'static str,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        Self::over(lab, transport, storage_backend, "active", test)
    }

    /// Like [`Self::with`], but over RDMA and with logs in memory. The followers are `active` or
    /// `passive`.
    pub(crate) fn in_memory(
        lab: &'a Lab,
        followers: &'static str,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        Self::over(lab, "rdma", "memory", followers, test)
    }

    fn over(
        lab: &'a Lab,
        transport: &'static str,
        storage_backend: &'static str,
        followers: &'static str,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{transport}-{storage_backend}-{followers}-{number}");

        let running = BTreeMap::new();
        let mut cluster = Self { lab, name, transport, storage_backend, followers, running };
        let result = catch_unwind(AssertUnwindSafe(|| {
            cluster.start()?;
            test(&mut cluster)
        }));

        if !matches!(result, Ok(Ok(()))) {
            cluster.print_state();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn start(&mut self) -> Result<()> {
        // The previous test's replicas have been signaled, but may not have exited yet. One that is
        // still running would hold on to its port and claim that the cluster already exists.
        self.wait("the end of earlier replicas", || {
            (1..=REPLICAS).all(|number| self.report(number).is_none()).then_some(())
        });
        for number in 1..=REPLICAS {
            let file = self.lab.share().join(self.file(number, "toml"));
            std::fs::write(file, self.config(number, number))?;
            self.start_replica(number)?;
        }
        self.wait("a cluster", || {
            let reply = quorate_server::admin::init(&self.address(1), Grace::Skip).ok();
            reply.filter(|reply| !matches!(reply, InitReply::TryAgain(_)))
        });
        self.leader();
        Ok(())
    }

    /// Host of a replica.
    pub(crate) fn host(&self, number: u16) -> &'a Host {
        self.lab.host(if self.lab.hosts().len() == 1 { 1 } else { number })
    }

    /// Data directory of a replica.
    pub(crate) fn directory(&self, number: u16) -> String {
        let mount = if self.storage_backend == "dax" { "pmem" } else { "disk" };
        format!("/quorate/{mount}/{}-{number}", self.name)
    }

    fn file(&self, number: u16, extension: &str) -> String {
        format!("{}-{number}.{extension}", self.name)
    }

    /// Returns the configuration for replica `node`, which takes the place of the initial member
    /// `number`. The timers are long because virtual machines stall on a busy host. Clients use a
    /// separate interface.
    fn config(&self, number: u16, node: u16) -> String {
        let Self { transport, storage_backend, followers, .. } = self;
        let directory = self.directory(node);
        let port = client_port(number);
        // Clients can't use RDMA on iWARP, where the RDMA listener would also occupy the TCP port.
        let is_iwarp = self.lab.share().join("siw.ko").exists();
        let listen_rdma = match *transport {
            "rdma" if !is_iwarp => format!("listen_rdma = \"0.0.0.0:{port}\"\n"),
            _ => String::new(),
        };

        let rdma = match *transport {
            "rdma" => format!("[rdma]\ntraffic_class = {TRAFFIC_CLASS}\n"),
            _ => String::new(),
        };

        let mut text = format!(
            "{rdma}[replica]\n\
             trusted_network = true\n\
             node = {node}\n\
             directory = \"{directory}\"\n\
             storage_backend = \"{storage_backend}\"\n\
             transport = \"{transport}\"\n\
             [unstable]\n\
             followers = \"{followers}\"\n\
             segment_bytes = 16777216\n\
             [client]\n\
             listen = \"0.0.0.0:{port}\"\n\
             {listen_rdma}\
             value_bytes_max = 1048576\n\
             threads = 1\n\
             [metrics]\n\
             listen = \"127.0.0.1:910{number}\"\n\
             [timers]\n\
             heartbeat = \"100ms\"\n\
             election_timeout = \"1000ms\"\n"
        );

        for initial_member in 1..=REPLICAS {
            let member = if initial_member == number { node } else { initial_member };
            let (peer, client) = self.addresses_in_lab(initial_member, member);
            text += &format!(
                "[[member]]\n\
                 node = {member}\n\
                 peer = \"{peer}\"\n\
                 client = \"{client}\"\n"
            );
        }
        text
    }

    /// Peer address and client address of replica `node` in place of the initial member `number`.
    fn addresses_in_lab(&self, number: u16, node: u16) -> (String, String) {
        let address = self.host(number).address();
        (format!("{address}:{}", 7100 + node), format!("{address}:{}", client_port(number)))
    }

    /// Starts replica `node` as a replacement for the initial member `number`, which has stopped,
    /// and updates the membership.
    pub(crate) fn replace(&mut self, number: u16, node: u16) -> Result<()> {
        let file = self.lab.share().join(self.file(number, "toml"));
        std::fs::write(file, self.config(number, node))?;
        self.start_replica(number)?;
        let (peer, client) = self.addresses_in_lab(number, node);
        self.member(number, &["replace", &number.to_string(), &node.to_string(), &peer, &client])
    }

    pub(crate) fn start_replica(&mut self, number: u16) -> Result<()> {
        let line = format!(
            "exec '{}' serve --config /quorate/share/{} >>/quorate/share/{} 2>&1",
            crate::built("quorate")?.display(),
            self.file(number, "toml"),
            self.file(number, "log"),
        );
        self.running.insert(number, self.host(number).spawn(&Program::shell(line))?);
        Ok(())
    }

    pub(crate) fn address(&self, number: u16) -> String {
        self.host(number).forwarded(client_port(number)).to_string()
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        (1..=REPLICAS).map(|number| self.address(number)).collect()
    }

    pub(crate) fn report(&self, number: u16) -> Option<Status> {
        quorate_server::admin::status(&self.address(number)).ok().map(Status::from)
    }

    pub(crate) fn wait<T>(&self, what: &str, poll: impl FnMut() -> Option<T>) -> T {
        crate::wait_for(what, STEP_TIMEOUT, poll)
    }

    /// Prints status and logs of all replicas.
    fn print_state(&self) {
        for number in 1..=REPLICAS {
            eprintln!("replica {number}: {:#?}", self.report(number));
            let log = self.lab.share().join(self.file(number, "log"));
            let text = std::fs::read_to_string(log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            let end = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("its log, {} of {} lines:\n{}", end.len(), lines.len(), end.join("\n"));
        }
    }

    /// Waits for a leader with a majority: it must acknowledge a write.
    pub(crate) fn leader(&self) -> u16 {
        self.wait("a leader", || {
            let leader = (1..=REPLICAS).find(|number| {
                self.report(*number).is_some_and(|report| report.role == RoleName::Leader)
            })?;
            let mut client = Client::new(&self.address(leader));
            client.words("SET leader known").is_ok().then_some(leader)
        })
    }

    pub(crate) fn follower(&self) -> u16 {
        let leader = self.leader();
        (1..=REPLICAS).find(|number| *number != leader).unwrap_or(1)
    }

    /// Waits until all replicas have applied the same slot, and compares their digests.
    pub(crate) fn converged(&self) {
        self.wait("agreement of all replicas", || {
            let reports: Option<Vec<_>> =
                (1..=REPLICAS).map(|number| self.report(number)).collect();
            let reports = reports?;

            let first = &reports[0];
            let equal = |report: &Status| report.applied_slot == first.applied_slot;
            reports.iter().all(equal).then(|| {
                assert!(reports.iter().all(|report| report.digest == first.digest), "{reports:?}");
            })
        });
    }

    /// Numbers of data channels over RDMA and over TCP, as reported by the status.
    pub(crate) fn transports(&self) -> Option<(usize, usize)> {
        let reports: Option<Vec<_>> = (1..=REPLICAS).map(|number| self.report(number)).collect();
        let peers: Vec<_> = reports?.into_iter().flat_map(|report| report.peers).collect();
        let up = |transport: &str| {
            peers
                .iter()
                .filter(|peer| peer.link.data_up && peer.link.transport == transport)
                .count()
        };
        Some((up("rdma"), up("tcp")))
    }

    /// Waits until [`Self::transports`] returns `wanted`.
    pub(crate) fn wait_for_transports(&self, wanted: (usize, usize)) {
        self.wait(&format!("data channels over RDMA and TCP: {wanted:?}"), || {
            self.transports().filter(|found| *found == wanted)
        });
    }

    /// Returns each replica's counts of leader changes and reconnects, so that callers can tell
    /// whether either happened.
    pub(crate) fn changes(&self) -> Result<Vec<(u64, u64)>> {
        let changes = |number| {
            let report = self
                .report(number)
                .with_context(|| format!("replica {number} does not respond"))?;
            let reconnects = report.peers.iter().map(|peer| peer.link.reconnects).sum();
            Ok((report.counters.leader_changes, reconnects))
        };
        (1..=REPLICAS).map(changes).collect()
    }

    /// Cuts the power of a host.
    pub(crate) fn kill(&mut self, number: u16) {
        self.lab.host(number).kill();
        self.running.remove(&number);
    }

    /// Kills the process of a replica.
    pub(crate) fn kill_replica(&mut self, number: u16) {
        // Dropping the handle kills the process.
        self.running.remove(&number);
        self.wait("end of the replica", || self.report(number).is_none().then_some(()));
    }

    /// Makes a replica that lost its memory a voter again.
    pub(crate) fn readmit(&self, number: u16) -> Result<()> {
        let node = number.to_string();
        self.member(number, &["replace", &node, &node])?;
        self.wait("readmission as a voter", || {
            let peers = self.report(self.leader())?.peers;
            peers.iter().any(|peer| peer.node.0 == number && peer.votes).then_some(())
        });
        Ok(())
    }

    /// Runs `quorate member` against all replicas except `all_but`.
    fn member(&self, all_but: u16, arguments: &[&str]) -> Result<()> {
        let others = (1..=REPLICAS).filter(|other| *other != all_but);
        let others = others.map(|other| self.address(other)).collect::<Vec<_>>().join(",");

        let mut command = std::process::Command::new(crate::built("quorate")?);
        command.arg("member").args(arguments).args(["--timeout", "200", "--addr", &others]);
        let output = command.output()?;

        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        anyhow::ensure!(output.status.success(), "quorate member {arguments:?}: {said}");
        Ok(())
    }

    /// Boots a host again, and starts its replica.
    pub(crate) fn revive(&mut self, number: u16) -> Result<()> {
        if let Err(error) = self.lab.restart(number) {
            // A failed boot is not Quorate's fault.
            println!("host {number} did not boot, retrying: {error:#}");
            self.lab.restart(number)?;
        }
        self.start_replica(number)?;
        self.wait("the restarted replica", || self.report(number));
        Ok(())
    }
}
