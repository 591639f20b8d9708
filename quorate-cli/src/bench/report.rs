//! Writes the benchmark report: a Markdown page, its plots, and all samples as JSON.

use super::hardware::{Machine, Nic};
use super::plot::{self, Row};
use super::protocol::{Load, Mode, Sample};
use super::{BenchArgs, SIZES};
use anyhow::{Context, Result};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Polling needs one core each for the replica, the load generator and the kernel.
const CORES_PER_REPLICA: usize = 3;

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) date: String,
    pub(super) is_local: bool,
    pub(super) machines: Vec<Machine>,
    pub(super) problems: Vec<String>,
    pub(super) checks: Vec<Check>,
    pub(super) measurements: Vec<Measurement>,
    pub(super) failovers: Vec<Failover>,
}

#[derive(Serialize)]
pub(super) struct Check {
    pub(super) title: String,
    pub(super) text: String,
}

#[derive(Serialize)]
pub(super) struct Measurement {
    pub(super) mode: Mode,
    pub(super) load: Load,
    pub(super) sample: Sample,
}

#[derive(Serialize)]
pub(super) struct Failover {
    pub(super) mode: Mode,
    pub(super) pause_us: f64,
}

/// One kind of result, which is shown as a table and as a plot.
struct Section {
    file: &'static str,
    title: &'static str,
    explanation: &'static str,
    /// The meanings of [`Row::value`] and [`Row::end`].
    columns: [&'static str; 2],
    label: fn(f64) -> String,
    /// Whether the values are rates. Otherwise they are times, where less is better.
    is_rate: bool,
    /// The header and the cells of one more column.
    detail: &'static str,
    rows: Vec<(Row, String)>,
}

impl Section {
    fn table(&self) -> String {
        let line =
            |cells: [&str; 6]| format!("| {} |\n", cells.map(|it| format!("{it:<13}")).join(" | "));
        let [value, end] = self.columns;
        let mut table = line(["commands", "transport", value, "speedup", end, self.detail]);
        table += &line(["---"; 6]);
        for (row, detail) in &self.rows {
            let tcp =
                self.rows.iter().find(|(it, _)| it.group == row.group && it.mode == Mode::Tcp);
            let ratio = tcp.map_or("-".into(), |(tcp, _)| {
                let ratio = row.value / tcp.value;
                format!("{:.2}", if self.is_rate { ratio } else { ratio.recip() })
            });
            let [value, end] = [row.value, row.end].map(self.label);
            table += &line([row.group, &row.mode.to_string(), &value, &ratio, &end, detail]);
        }
        table
    }
}

/// The median and the maximum, if there are any values.
fn spread(values: impl Iterator<Item = f64>) -> Option<(f64, f64)> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let (maximum, count) = (*values.last()?, values.len());
    Some((values[(count - 1) / 2].midpoint(values[count / 2]), maximum))
}

/// Formats three significant digits. Each of the `units` is a thousand times the previous one.
fn scaled(value: f64, units: [&str; 3]) -> String {
    let step = usize::from(value >= 1e3) + usize::from(value >= 1e6);
    let value = value / 1e3f64.powi(step as i32);
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.decimals$} {}", units[step])
}

fn time(micros: f64) -> String {
    scaled(micros, ["µs", "ms", "s"])
}

impl Report {
    /// Whether threads poll instead of sleeping.
    pub(super) fn polls(&self) -> bool {
        let replicas = if self.is_local { 3 } else { 1 };
        self.machines.iter().all(|machine| machine.cores >= CORES_PER_REPLICA * replicas)
    }

    fn nics(&self) -> impl Iterator<Item = (usize, &Nic)> {
        let machines = (1..).zip(&self.machines).filter(|_| !self.is_local);
        machines.filter_map(|(number, machine)| Some((number, machine.nic.as_ref().ok()?)))
    }

    fn is_emulated(&self) -> bool {
        self.nics().any(|(_, nic)| nic.is_emulated)
    }

    pub(super) fn election_timeout(&self, args: &BenchArgs) -> Duration {
        let default_ms = if self.is_emulated() { 4_000 } else { 200 };
        args.election_timeout.unwrap_or(Duration::from_millis(default_ms))
    }

    /// The results for the terminal.
    pub(super) fn summary(&self, args: &BenchArgs) -> String {
        let tables = self.sections().map(|it| format!("{}\n\n{}\n", it.title, it.table()));
        tables.collect::<String>() + &self.conditions(args) + "\n" + &self.verdict()
    }

    fn verdict(&self) -> String {
        let mut text = match &self.problems[..] {
            [] => "No problems were found.\n".to_owned(),
            problems => format!("**FAILED:**\n\n- {}\n", problems.join("\n- ")),
        };
        if self.is_emulated() {
            text +=
                "\n**The RDMA devices are emulated. These timings say nothing about real NICs.**\n";
        }
        text
    }

    /// Writes all files, and returns the page's path.
    pub(super) fn write(&self, directory: &Path, args: &BenchArgs) -> Result<PathBuf> {
        let write = |name: &str, text: String| {
            let path = directory.join(name);
            let written =
                std::fs::create_dir_all(directory).and_then(|()| std::fs::write(&path, text));
            written.with_context(|| format!("cannot write {}", path.display()))?;
            anyhow::Ok(path)
        };
        let mark = if self.is_emulated() { " (emulated)" } else { "" };
        let mut page = match self.is_local {
            true => "# Shared memory and TCP on one machine".to_owned(),
            false => format!("# RDMA and TCP on {} hosts{mark}", self.machines.len()),
        };
        page += &format!("\n\n{}\n{}{}", self.verdict(), self.conditions(args), self.hardware());
        for section in self.sections() {
            let Section { file, title, explanation, columns: [value, end], label, .. } = section;
            page += &format!("\n## {title}\n\n{explanation}\n\n![{title}]({file})\n\n");
            page += &section.table();
            let rows = Vec::from_iter(section.rows.into_iter().map(|(row, _)| row));
            write(file, plot::svg(&format!("{title}{mark}: {value} to {end}"), &rows, label))?;
        }
        for Check { title, text } in &self.checks {
            page += &format!("\n## Check: {title}\n\n```text\n{text}\n```\n");
        }
        write("samples.json", serde_json::to_string(self)? + "\n")?;
        write("index.md", page)
    }

    fn conditions(&self, args: &BenchArgs) -> String {
        let mut text = format!(
            "Written by `quorate bench` {} at {}.\n\n\
             - The storage backend is `{}`, the election timeout is {:?}, and the state machine \
             does nothing.\n\
             - Each measurement takes {:?}. The transports are interleaved over {} round(s).\n\
             - Tables show medians across rounds, and [samples.json](samples.json) has the \
             individual samples.\n\
             - The speedup is relative to TCP, so higher is always better.\n",
            env!("CARGO_PKG_VERSION"),
            self.date,
            args.storage_backend,
            self.election_timeout(args),
            args.time,
            args.rounds,
        );
        let was_busy = self.machines.iter().any(|it| it.load_average > it.cores as f64 / 2.0);
        let notes = [
            (!self.polls(), "There are too few cores for polling, so latencies include wake-ups."),
            (was_busy, "**A host was busy before the run**, which may distort the results."),
            (cfg!(debug_assertions), "**This is a debug build.**"),
            (args.quick && !self.is_local, "**The conformance suite was skipped.**"),
            (
                !self.is_local && !self.measurements.iter().any(|it| it.mode == Mode::PassiveRdma),
                "Passive followers were not measured. They need storage backend `memory` and a \
                 device that has passed the fence test.",
            ),
            (
                self.machines.len() == 2,
                "Failover was not measured, because a cluster of two replicas cannot fail over.",
            ),
        ];
        text.extend(notes.iter().filter(|it| it.0).map(|(_, note)| format!("- {note}\n")));
        for (host, nic) in self.nics() {
            text.extend(nic.warning.iter().map(|it| format!("- **On host {host}**, {it}.\n")));
        }
        text.extend(args.traffic_class.map(|class| format!("- The traffic class is {class}.\n")));
        text
    }

    fn hardware(&self) -> String {
        let rule = "| --- | --- | --- | --- | --- | --- |";
        let mut text =
            format!("\n| host | address | CPU | cores | load before | kernel |\n{rule}\n");
        for (host, machine) in (1..).zip(&self.machines) {
            let Machine { address, cpu, cores, load_average: load, kernel, .. } = machine;
            text += &format!("| {host} | {address} | {cpu} | {cores} | {load} | {kernel} |\n");
        }
        if self.nics().next().is_some() {
            text += &format!(
                "\n| host | device | NIC model | firmware | link rate | MTU | topology |\n{rule} --- |\n"
            );
        }
        for (host, Nic { device, model, firmware, rate, mtu, topology, .. }) in self.nics() {
            text += &format!(
                "| {host} | {device} | {model} | {firmware} | {rate} | {mtu} | {topology} |\n"
            );
        }
        text
    }

    fn sections(&self) -> impl Iterator<Item = Section> {
        [self.latency(), self.throughput(), self.failover()]
            .into_iter()
            .filter(|it| !it.rows.is_empty())
    }

    fn samples(&self, mode: Mode, bytes: usize, in_flight: usize) -> impl Iterator<Item = Sample> {
        let all = self.measurements.iter().filter(move |it| it.mode == mode);
        all.filter(move |it| (it.load.bytes, it.load.in_flight) == (bytes, in_flight))
            .map(|it| it.sample)
    }

    fn latency(&self) -> Section {
        let row = |(group, bytes, _), mode| {
            let samples = || self.samples(mode, bytes, 1);
            let (value, _) = spread(samples().map(|it| it.p50_us))?;
            let (end, _) = spread(samples().map(|it| it.p99_us))?;
            let count: u64 = samples().map(|it| it.commands).sum();
            Some((Row { group, mode, value, end }, count.to_string()))
        };
        Section {
            file: "latency.svg",
            is_rate: false,
            title: "Commit latency",
            explanation: "Time from `Handle::propose` on the leader until the reply, with one command in \
                 flight.",
            columns: ["p50", "p99"],
            label: time,
            detail: "samples",
            rows: SIZES
                .iter()
                .flat_map(|size| Mode::ALL.map(|mode| row(*size, mode)))
                .flatten()
                .collect(),
        }
    }

    fn throughput(&self) -> Section {
        let row = |(group, bytes, window), mode| {
            let (median, best) =
                spread(self.samples(mode, bytes, window).map(|it| it.commands_per_second))?;
            let [value, end] = [median, best].map(|rate| rate * bytes as f64 / 1e3);
            Some((Row { group, mode, value, end }, format!("{median:.0}")))
        };
        Section {
            file: "throughput.svg",
            is_rate: true,
            title: "Throughput",
            explanation: "Committed payload per second, with 1024, 256 and 8 commands in flight, from the \
                 smallest size to the largest.",
            columns: ["median", "best round"],
            label: |kilobytes| scaled(kilobytes, ["kB/s", "MB/s", "GB/s"]),
            detail: "commands/s",
            rows: SIZES
                .iter()
                .flat_map(|size| Mode::ALL.map(|mode| row(*size, mode)))
                .flatten()
                .collect(),
        }
    }

    fn failover(&self) -> Section {
        let row = |mode| {
            let pauses = self.failovers.iter().filter(|it| it.mode == mode).map(|it| it.pause_us);
            let (value, end) = spread(pauses.clone())?;
            Some((Row { group: "64 B", mode, value, end }, pauses.count().to_string()))
        };
        Section {
            file: "failover.svg",
            is_rate: false,
            title: "Failover",
            explanation: "The longest gap between two replies on a follower when the leader's process is \
                 killed. The leader's\n\
                 kernel closes its connections, so the followers notice without waiting for a \
                 timeout. If the whole\n\
                 host fails, they have to wait for an election timeout instead.",
            columns: ["median", "maximum"],
            label: time,
            detail: "kills",
            rows: Mode::ALL.into_iter().filter_map(row).collect(),
        }
    }
}
