//! The standard Prometheus process metrics, under their usual names.

use super::{Kind, Page};
use quorate_ffi::process::Usage;
use rustix::process::{Resource, getrlimit};
use std::fs;

/// Adds the metrics, or returns `None` if `/proc` is not available.
pub(crate) fn add(page: &mut Page) -> Option<()> {
    let usage = Usage::of(None).ok()?;
    let cpu_seconds = (usage.user + usage.system).as_secs_f64();

    let system = fs::read_to_string("/proc/stat").ok()?;
    let booted_at: f64 = system.lines().find_map(|it| it.strip_prefix("btime "))?.parse().ok()?;
    let files = fs::read_dir("/proc/self/fd").ok()?.count();
    let files_max = getrlimit(Resource::Nofile).current.map_or(f64::INFINITY, |max| max as f64);

    page.family(
        Kind::Counter,
        "process_cpu_seconds_total",
        "Total user and system CPU time.",
        [(String::new(), cpu_seconds)],
    );
    page.gauges([
        ("process_resident_memory_bytes", "Resident memory.", usage.resident_bytes as f64),
        ("process_open_fds", "Open file descriptors.", files as f64),
        ("process_max_fds", "Maximum number of open file descriptors.", files_max),
        (
            "process_start_time_seconds",
            "Unix time at which the process started.",
            booted_at + usage.started.as_secs_f64(),
        ),
    ]);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::UNIX_EPOCH;

    #[test]
    fn metrics_describe_this_process() {
        let files: Vec<_> = (0..50).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        let mut page = Page::default();
        add(&mut page).unwrap();
        let text = page.into_text();
        let value = |name| -> f64 {
            text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
        };
        assert!(value("process_open_fds") >= files.len() as f64, "{text}");
        assert!((1e6..1e11).contains(&value("process_resident_memory_bytes")), "{text}");
        let age = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - value("process_start_time_seconds");
        assert!((-2.0..3600.0).contains(&age), "{text}");
    }
}
