//! The kernel's retransmission and error counters for the ports of this host's RDMA devices.

use super::{Kind, Page};
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) const DEVICES: &str = "/sys/class/infiniband";

/// Each driver names its counters differently, so we select them by parts of their names.
const WORDS: [&str; 14] = [
    "cnp", "discard", "downed", "drop", "dup", "ecn", "err", "exceed", "nak", "out_of", "retr",
    "rnr", "seq", "timeout",
];

/// The names and paths in a directory, sorted. Empty if it cannot be read.
fn entries(directory: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let named =
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
    let mut entries: Vec<_> = named.collect();
    entries.sort();
    entries
}

/// Without the directory of the `devices`, the family has no samples.
pub(crate) fn add(page: &mut Page, devices: Option<&Path>) {
    let mut samples = Vec::new();
    for (device, path) in devices.map(entries).unwrap_or_default() {
        for (port, path) in entries(&path.join("ports")) {
            let counters = ["counters", "hw_counters"].map(|name| entries(&path.join(name)));
            for (counter, path) in counters.into_iter().flatten() {
                if WORDS.iter().any(|word| counter.to_lowercase().contains(word))
                    && let Ok(text) = fs::read_to_string(path)
                    && let Ok(value) = text.trim().parse()
                {
                    samples.push((
                        format!("device={device:?},port={port:?},counter={counter:?}"),
                        value,
                    ));
                }
            }
        }
    }
    let help = "The kernel's retransmission and error counters of each RDMA port.";
    page.family(Kind::Counter, "quorate_rdma_port_events_total", help, samples);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_faults_are_exported() {
        let root = tempfile::tempdir().unwrap();
        for (file, value) in [
            ("rxe0/ports/1/hw_counters/completer_retry_err", "3\n"),
            ("rxe0/ports/1/hw_counters/sent_pkts", "900\n"),
            ("mlx5_1/ports/2/counters/symbol_error", "7\n"),
            ("mlx5_1/ports/2/counters/link_downed", "N/A (no PMA)\n"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, value).unwrap();
        }
        let mut page = Page::default();
        add(&mut page, Some(root.path()));
        let text = page.into_text();
        let samples =
            text.lines().filter_map(|it| it.strip_prefix("quorate_rdma_port_events_total"));
        let expected = [
            r#"{device="mlx5_1",port="2",counter="symbol_error"} 7"#,
            r#"{device="rxe0",port="1",counter="completer_retry_err"} 3"#,
        ];
        assert_eq!(Vec::from_iter(samples), expected);
    }
}
