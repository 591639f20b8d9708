//! The report: a page in Markdown, its plots, and all samples as JSON.

use super::HostsArgs;
use super::agent::{Machine, Mode, Origin};
use super::load::{Load, Sample};
use super::plot::{self, Row, time};
use anyhow::{Context, Result};
use quorate_benches::median;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// A host needs a core each for the replica, its port, the client and the load.
const POLLING_CORES: usize = 4;
/// A load counts as sustained from this share of its rate.
const SUSTAINED: f64 = 0.95;

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) machines: Vec<Machine>,
    pub(super) rounds: u32,
    pub(super) is_complete: bool,
    pub(super) problems: Vec<String>,
    #[serde(skip)]
    pub(super) checks: Vec<Check>,
    latencies: Vec<Latency>,
    failovers: Vec<Failover>,
}

/// Output of `quorate doctor`.
pub(super) struct Check {
    pub(super) title: String,
    pub(super) text: String,
}

#[derive(Serialize)]
struct Latency {
    mode: Mode,
    origin: Origin,
    rate: Option<u32>,
    #[serde(flatten)]
    sample: Sample,
}

#[derive(Serialize)]
struct Failover {
    mode: Mode,
    pause_us: f64,
}

/// A table, and the same as a plot.
struct Section {
    file: &'static str,
    title: &'static str,
    explanation: &'static str,
    legend: &'static str,
    table: String,
    rows: Vec<Row>,
}

impl Report {
    pub(super) fn add_latency(&mut self, mode: Mode, origin: Origin, load: Load, sample: Sample) {
        self.latencies.push(Latency { mode, origin, rate: load.rate, sample });
    }

    pub(super) fn add_failover(&mut self, mode: Mode, pause: Duration) {
        self.failovers.push(Failover { mode, pause_us: pause.as_secs_f64() * 1e6 });
    }

    /// Whether threads poll instead of blocking.
    pub(super) fn polls(&self) -> bool {
        self.machines.iter().all(|machine| machine.cores >= POLLING_CORES)
    }

    /// Writes all files, and returns the path of the page.
    pub(super) fn write(&self, args: &HostsArgs) -> Result<PathBuf> {
        let write = |name: &str, text: String| {
            let path = args.report.join(name);
            std::fs::write(&path, text)
                .with_context(|| format!("cannot write {}", path.display()))?;
            anyhow::Ok(path)
        };
        let is_emulated = self.machines.iter().any(|machine| machine.is_emulated);
        let mark = if is_emulated { " (emulated)" } else { "" };

        let mut page = format!("# RDMA beside TCP on three hosts{mark}\n\n");
        if is_emulated {
            page += "**The RDMA devices are emulated in software. These times do not predict those \
                     of a card.**\n\n";
        }
        if !self.is_complete {
            page += "**The run has not ended.**\n\n";
        }
        page += &self.conditions(args);

        let sections = [
            self.latency(Origin::Leader, args),
            self.latency(Origin::Client, args),
            self.failover(),
        ];
        for Section { file, title, explanation, legend, table, rows } in sections {
            if !rows.is_empty() {
                write(file, plot::svg(&format!("{title}{mark}: {legend}"), &rows))?;
                page += &format!("\n## {title}\n\n{explanation}\n\n![{title}]({file})\n\n{table}");
            }
        }

        page += "\n## Checks\n\nThe output of `quorate doctor`, with the fence tests. The checks of links \
                 always poll,\nso their times are void on hosts without an idle core.\n";
        for Check { title, text } in &self.checks {
            page += &format!("\n### {title}\n\n```text\n{text}\n```\n");
        }
        write("samples.json", serde_json::to_string(self)? + "\n")?;
        write("index.md", page)
    }

    fn conditions(&self, args: &HostsArgs) -> String {
        let mut text = format!(
            "Written by `quorate-benches hosts` {}{}.\n\n\
             - Three replicas with durability `{}`, and an election timeout from {} ms.\n\
             - Commands have 64 bytes, and the state machine does nothing.\n\
             - Rounds: {}, with {} s per measurement. The modes take turns. Tables have the median \
             of the rounds,\n  and [samples.json](samples.json) has each round.\n\
             - At a fixed rate, latency counts from the time at which a command was due.\n\
             - {}\n",
            env!("CARGO_PKG_VERSION"),
            if cfg!(debug_assertions) { ", **a debug build**" } else { "" },
            args.durability,
            args.election_ms,
            self.rounds,
            args.seconds,
            if self.polls() {
                "Replicas and the load poll. A client polls only over RDMA."
            } else {
                "A host has fewer than four cores, so threads block, and the times include wake-ups."
            },
        );
        if self.machines.iter().any(|machine| machine.is_iwarp) {
            text +=
                "- With iWARP there are no passive followers, and clients use TCP in every mode.\n";
        }
        if let Some(class) = args.traffic_class {
            text += &format!("- The traffic class is {class}.\n");
        }
        if self.machines.iter().any(|machine| machine.load_average > machine.cores as f64 / 2.0) {
            text +=
                "- **A host was busy before the run.** Other work may have distorted the times.\n";
        }

        text += "\n| host | processor | cores | load before | RDMA device |\n";
        text += "| --- | --- | --- | --- | --- |\n";
        for (number, machine) in (1..).zip(&self.machines) {
            let Machine { address, processor, cores, load_average, .. } = machine;
            let device = machine.device.as_deref().unwrap_or("none");
            text += &format!(
                "| {number}, {address} | {processor} | {cores} | {load_average} | {device} |\n"
            );
        }
        if !self.problems.is_empty() {
            text += &format!("\n## Problems\n\n- {}\n", self.problems.join("\n- "));
        }
        text
    }

    fn latency(&self, origin: Origin, args: &HostsArgs) -> Section {
        let mut rows = Vec::new();
        let mut table = String::from(
            "| load | mode | p50 | against TCP | p99 | commands/s | rounds |\n\
             | --- | --- | --- | --- | --- | --- | --- |\n",
        );
        for Load { rate, .. } in args.loads() {
            let group = rate.map_or_else(|| "one in flight".into(), |rate| format!("{rate}/s"));
            let samples = |mode| {
                let all = self.latencies.iter();
                all.filter(move |it| (it.mode, it.origin, it.rate) == (mode, origin, rate))
                    .map(|it| it.sample)
            };
            let tcp_us = median(samples(Mode::Tcp).map(|sample| sample.p50_us));

            for mode in Mode::ALL.into_iter().filter(|mode| samples(*mode).next().is_some()) {
                let median_us = median(samples(mode).map(|sample| sample.p50_us));
                let tail_us = median(samples(mode).map(|sample| sample.p99_us));
                let reached = median(samples(mode).map(|sample| sample.commands_per_second));
                let is_overloaded = rate.is_some_and(|rate| reached < SUSTAINED * f64::from(rate));
                table += &format!(
                    "| {group} | {mode} | {} | {} | {} | {reached:.0}{} | {} |\n",
                    time(median_us),
                    if tcp_us.is_nan() {
                        "–".into()
                    } else {
                        format!("{:.2} ×", median_us / tcp_us)
                    },
                    time(tail_us),
                    if is_overloaded { " (overloaded)" } else { "" },
                    samples(mode).count(),
                );
                rows.push(Row { group: group.clone(), mode, median_us, tail_us, is_overloaded });
            }
        }

        let (file, title, explanation) = match origin {
            Origin::Leader => (
                "leader.svg",
                "Latency at the leader",
                "From `Handle::propose` in the leader's process until the reply.",
            ),
            Origin::Client => (
                "client.svg",
                "Latency of a client",
                "From `Client::propose` on a follower's host until the reply, over the mode's network.",
            ),
        };
        Section { file, title, explanation, legend: "median to p99", table, rows }
    }

    fn failover(&self) -> Section {
        let mut rows = Vec::new();
        let mut table =
            String::from("| mode | p50 | maximum | kills |\n| --- | --- | --- | --- |\n");
        for mode in Mode::ALL {
            let pauses = self.failovers.iter().filter(|it| it.mode == mode).map(|it| it.pause_us);
            let Some(tail_us) = pauses.clone().reduce(f64::max) else { continue };
            let median_us = median(pauses.clone());
            let kills = pauses.count();
            table += &format!("| {mode} | {} | {} | {kills} |\n", time(median_us), time(tail_us));
            rows.push(Row {
                group: "kill -9".into(),
                mode,
                median_us,
                tail_us,
                is_overloaded: false,
            });
        }
        Section {
            file: "failover.svg",
            title: "Failover",
            explanation: "The longest time between two replies at a follower while the leader's \
                          process is killed. Its kernel\ncloses the connections, so no timer \
                          runs. The loss of a whole host takes an election timeout.",
            legend: "median to maximum",
            table,
            rows,
        }
    }
}
