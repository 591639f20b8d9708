//! `quorate status` and `quorate top` for hosts, and the table of their shards.

use super::layout::{Nodes, list};
use super::{ShardSet, connect, has_all_shards, silences};
use crate::admin::top::view::fit;
use crate::admin::{self, Cluster};
use crate::arguments::{Requirement, StatusArgs};
use crate::output::{escape, escape_in_json, or_dash, quantity};
use anyhow::Result;
use bytesize::ByteSize;
use quorate::admin::Survey;
use quorate::status::{HostReport, ShardReport, Verdict, name_shards};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Instant;

/// Runs `quorate status`.
pub(crate) fn run(cluster: &Cluster, args: &StatusArgs) -> Result<ExitCode> {
    let survey = admin::runtime()?.block_on(connect(cluster)?.health());
    let findings = Findings::of(&survey);
    if args.json {
        println!("{}", json(&survey)?);
    } else {
        if args.cluster.shard.shard == Some(ShardSet::All) {
            println!("{}", shards(&survey));
        }
        let table = hosts(&survey, "commands", |host| commands(host).to_string());
        print!("{table}\n{}", findings.text(&survey));
    }
    let is_healthy = findings.is_safe && findings.problems.is_empty();
    let passes = match args.require {
        Requirement::SafeToStop => findings.is_safe,
        Requirement::Healthy => is_healthy,
        Requirement::NoWarnings => is_healthy && findings.warnings.is_empty(),
    };
    Ok(ExitCode::from(u8::from(!passes)))
}

/// Returns a function that makes the next screen of `quorate top`, from its columns and rows.
pub(crate) fn watch(cluster: &Cluster) -> Result<impl FnMut(usize, usize) -> String> {
    let (connected, runtime) = (connect(cluster)?, admin::runtime()?);
    let (mut before, mut asked_at) = (Survey::default(), Instant::now());
    Ok(move |columns, rows| {
        let seconds = std::mem::replace(&mut asked_at, Instant::now()).elapsed().as_secs_f64();
        let survey = runtime.block_on(connected.survey());
        let rate = |host: &HostReport| {
            let added = |it: &ShardReport| {
                it.commands.checked_sub(before.hosts.get(&host.node)?.1.shard(it.id)?.commands)
            };
            format!("{:.0}", host.shards.iter().filter_map(added).sum::<u64>() as f64 / seconds)
        };
        let (table, findings) = (hosts(&survey, "applied/s", rate), Findings::of(&survey));
        let text = format!("Press Ctrl-C to quit.\n\n{table}\n{}", findings.causes());
        before = survey;
        fit(text.lines().map(String::from), columns, rows)
    })
}

fn commands(host: &HostReport) -> u64 {
    host.shards.iter().map(|shard| shard.commands).sum()
}

fn json(survey: &Survey) -> Result<String> {
    let mut entries = Vec::new();
    for (address, host) in survey.hosts.values() {
        let entry = entries.push_mut(serde_json::to_value(host)?);
        (entry["address"], entry["reachable"]) = (address.clone().into(), true.into());
    }
    entries.extend(survey.silent.iter().map(|(address, error)| {
        serde_json::json!({ "address": address, "reachable": false, "error": error.to_string() })
    }));
    Ok(escape_in_json(&serde_json::to_string_pretty(&entries)?))
}

/// A row for each host. `activity` fills the column `title`.
fn hosts(survey: &Survey, title: &str, activity: impl Fn(&HostReport) -> String) -> String {
    let answered = survey.hosts.values().map(|(address, _)| address);
    let width = answered.chain(survey.silent.keys()).map(String::len).fold(7, usize::max);
    let mut out = format!(
        "{:<width$} host version shards leads troubled {title:>10}       disk     memory\n",
        "address"
    );
    for (address, host) in survey.hosts.values() {
        // Writing to a string cannot fail.
        let _ = writeln!(
            out,
            "{:<width$} {:>4} {:<7} {:>6} {:>5} {:>8} {:>10} {:>10} {:>10}",
            escape(address),
            host.node.0,
            escape(&host.server.version),
            host.shards.len(),
            host.led(),
            host.shards.iter().filter(|shard| shard.needs_attention).count(),
            activity(host),
            ByteSize(host.shards.iter().map(|shard| shard.disk_bytes).sum()).to_string(),
            or_dash(host.server.resident_bytes.map(ByteSize)),
        );
    }
    for address in survey.silent.keys() {
        let _ = writeln!(out, "{:<width$}    - no answer", escape(address));
    }
    out
}

/// A row for each shard.
pub(super) fn shards(survey: &Survey) -> String {
    let mut out = "shard hosts        leader version       disk  troubled on\n".to_owned();
    for id in survey.shards() {
        let Some((_, shard)) = survey.newest(id).or(survey.replicas(id).next()) else { continue };
        let troubled = survey.replicas(id).filter(|(_, it)| it.needs_attention);
        let row = format!(
            "{id:>5} {:<12} {:>6} {:>7} {:>10}  {}",
            list(&shard.voters),
            or_dash(shard.leader),
            or_dash(shard.cluster.map(|_| shard.version)),
            ByteSize(shard.disk_bytes).to_string(),
            list(&Nodes::from_iter(troubled.map(|(node, _)| node))),
        );
        out.extend([row.trim_end(), "\n"]);
    }
    out
}

/// The hosts' verdicts, and what only shows when you compare the hosts.
struct Findings {
    is_safe: bool,
    problems: Vec<String>,
    warnings: Vec<String>,
}

impl Findings {
    fn of(survey: &Survey) -> Self {
        let newest = || survey.shards().into_iter().filter_map(|id| Some(survey.newest(id)?.1));
        let members = Nodes::from_iter(newest().flat_map(ShardReport::members));
        // A file may still list a host that was drained and shut down.
        let is_whole =
            has_all_shards(survey) && members.iter().all(|it| survey.hosts.contains_key(it));
        let (mut problems, mut warnings) = (Vec::new(), Vec::new());
        match is_whole {
            true => {
                warnings.extend(silences(survey).iter().map(|it| format!("unused host at {it}")))
            }
            false => {
                problems.extend(silences(survey).iter().map(|it| format!("no answer from {it}")))
            }
        }
        let is_split = |shard: &&ShardReport| {
            let mut clusters = survey.replicas(shard.id).filter_map(|(_, it)| it.cluster);
            clusters.any(|cluster| Some(cluster) != shard.cluster)
        };
        let split = Vec::from_iter(newest().filter(is_split).map(|shard| shard.id));
        if !split.is_empty() {
            problems.push(format!(
                "{}: the replicas belong to different clusters. `quorate status --shard ID` shows \
                 which one is outdated",
                name_shards(split)
            ));
        }

        let mut is_safe = is_whole;
        for (node, (_, host)) in &survey.hosts {
            let Verdict { safe_to_stop, reason, degradations, warnings: own, .. } = &host.verdict;
            let attribute = |text: &str| format!("host {node}, {}", escape(text));
            is_safe &= safe_to_stop;
            problems
                .extend(reason.lines().chain(degradations.iter().map(|it| &**it)).map(attribute));
            warnings.extend(own.iter().map(|text| attribute(text)));
        }
        Self { is_safe, problems, warnings }
    }

    fn causes(&self) -> String {
        let problems = self.problems.iter().map(|text| format!("! {text}\n"));
        problems.chain(self.warnings.iter().map(|text| format!("Warning: {text}\n"))).collect()
    }

    fn text(&self, survey: &Survey) -> String {
        let ids = survey.shards();
        let shards = Vec::from_iter(ids.iter().filter_map(|id| Some(survey.newest(*id)?.1)));
        let named = |select: &dyn Fn(&ShardReport) -> bool| {
            let ids = BTreeSet::from_iter(shards.iter().filter(|it| select(it)).map(|it| it.id));
            (!ids.is_empty()).then(|| name_shards(ids))
        };
        let mut out = self.causes();
        if ids.is_empty() {
            out += "There are no shards yet: see `quorate shard create --help`.\n";
        } else if self.is_safe && self.problems.is_empty() {
            let count = quantity(shards.len(), "shard serves", "shards serve");
            out.insert_str(0, &format!("{count} reads and writes.\n"));
        }
        let supported =
            |it: &ShardReport| survey.replicas(it.id).map(|it| it.1.newest_version).min();
        if let Some(old) = named(&|shard| Some(shard.version) < supported(shard)) {
            let newest = shards.iter().filter_map(|shard| supported(shard)).max().unwrap_or(0);
            out += &format!("To upgrade {old}, run `quorate activate {newest} --shard all`.\n");
        }
        out + &match named(&|shard| shard.voters.len() < 3) {
            _ if !self.is_safe => "It is NOT safe to stop another host.\n".into(),
            Some(small) => {
                format!("Stopping a host can pause {small}, with fewer than 3 voters.\n")
            }
            None => "It is safe to stop one host.\n".into(),
        }
    }
}
