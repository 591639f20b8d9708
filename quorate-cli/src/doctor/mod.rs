//! `quorate doctor`: checks which transports and storage backends work on this host, and what is
//! missing for the rest.

pub(crate) mod topology;

use crate::arguments::DoctorArgs;
use crate::config::{Config, ReplicaFile, TransportKind};
use crate::hint::Hint;
use crate::server::Server;
use anyhow::{Context, Result, anyhow};
use quorate::options::StorageBackend;
use quorate_pmem_log::{FileMedium, MappedMedium, OpenError};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use topology::Topology;

/// How many times to read the clock when measuring its resolution.
const READINGS: usize = 20_000;
/// The fsync measurement ends after this many writes, or after this time.
const FSYNC_SAMPLES: usize = 50;
const FSYNC_TIME_MAX: Duration = Duration::from_secs(1);

/// The output so far. Each line is also printed immediately.
#[derive(Debug, Default)]
struct Findings(Vec<String>);

impl Findings {
    fn good(&mut self, text: &str) {
        self.line(format!("ok       {text}"));
    }

    fn bad(&mut self, text: &str) {
        self.line(format!("missing  {text}"));
    }

    fn line(&mut self, text: String) {
        println!("{text}");
        self.0.push(text);
    }

    fn text(&self) -> String {
        self.0.join("\n") + "\n"
    }
}

/// The results in a form that `quorate bench` can use.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct Summary {
    /// Whether a device has passed the fence test.
    pub supports_passive: bool,
    /// False if an RDMA device has failed a test, or the requested transport or storage backend is
    /// not usable.
    pub is_sound: bool,
}

/// Prints one line per check, and a summary.
///
/// # Errors
/// If a file or directory given in `args` cannot be used.
pub fn examine(args: &DoctorArgs, server: &dyn Server) -> Result<Summary> {
    let mut found = Findings::default();
    found.line(format!("quorate {} on {}", env!("CARGO_PKG_VERSION"), system()));
    let summary = check_machine(args, server, &mut found)?;
    if let Some(file) = &args.report {
        let written = std::fs::write(file, found.text());
        written.with_context(|| format!("cannot write the report to {}", file.display()))?;
    }
    Ok(summary)
}

/// The kernel version and CPU architecture.
pub(crate) fn system() -> String {
    let system = rustix::system::uname();
    let text = |part: &std::ffi::CStr| part.to_string_lossy().into_owned();
    format!("{} {} {}", text(system.sysname()), text(system.release()), text(system.machine()))
}

fn check_machine(args: &DoctorArgs, server: &dyn Server, found: &mut Findings) -> Result<Summary> {
    let config = args.config.as_deref().map(|path| ReplicaFile::read(path, server)).transpose()?;
    // A data directory that does not exist yet will be on the file system of its nearest ancestor.
    let data = config.iter().flat_map(|it| it.replica.directory.ancestors()).find(|it| it.is_dir());
    let media = media(args.dir.as_deref().or(data), found)?;
    clock(found);
    // Passing `--device` implies that RDMA is required, so a dead or mistyped NIC must fail the
    // check.
    let of_device = args.device.as_ref().map(|_| TransportKind::Rdma);
    let wanted =
        args.transport.or(of_device).or(config.as_ref().map(|config| config.replica.transport));
    let (transports, passive, mut is_sound) = transports(args, found);
    let selected = match args.config.as_deref().zip(config.as_ref()) {
        Some((file, config)) => selection(file, config, found)?,
        None => None,
    };
    let dedicated_core = config.as_ref().and_then(|config| config.replica.dedicated_core);
    let cores = dedicated_core.map_or_else(topology::allowed_cores, |core| core.to_string());
    for transport in &transports {
        let Some(device) = transport.strip_prefix("rdma on ") else { continue };
        let topology = Topology::read(Path::new("/"), device);
        found.good(&format!("rdma: {device}: {topology}"));
        let may_be_used = config.is_none() || selected.as_ref() == Some(transport);
        if may_be_used && let Some(warning) = topology.warning(&cores) {
            found.line(format!("warning  rdma: {device}: {warning}"));
        }
    }

    if let Some(wanted) = selected.as_deref().or(wanted.map(TransportKind::name))
        && !transports.iter().any(|it| it == wanted || it.starts_with(&format!("{wanted} on ")))
    {
        found.bad(&format!(
            "transport {wanted} is not usable: fix the problems listed above, or choose a \
             transport that is listed below"
        ));
        is_sound = false;
    }

    if let Some(storage_backend) = config.map(|config| config.replica.storage_backend.to_string())
        && !media.contains(&storage_backend)
    {
        found.bad(&format!(
            "storage backend {storage_backend} is not usable, so the replica would not start: fix \
             the problem listed above, or set replica.storage_backend to a value that is listed \
             below"
        ));
        is_sound = false;
    }

    match &passive {
        Ok(device) => found.good(&format!(
            "passive followers: supported by {device}, with storage backend memory"
        )),
        Err(reason) => found.bad(&format!(
            "passive followers: not supported: {reason}. This only matters if you set followers = \
             \"passive\" under [unstable]"
        )),
    }
    let followers = if passive.is_ok() { "active, passive" } else { "active" };
    found.line(format!(
        "\nthis machine supports: transport {}; storage backend {}; followers {followers}",
        join(&transports),
        join(&media)
    ));
    Ok(Summary { supports_passive: passive.is_ok(), is_sound })
}

fn join(words: &[String]) -> String {
    words.join(", ")
}

/// Tries each storage backend in a temporary directory under `parent`, and returns the ones that
/// work.
fn media(parent: Option<&Path>, found: &mut Findings) -> Result<Vec<String>> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
    let scratch = parent.join(format!("quorate-doctor-{}", std::process::id()));
    std::fs::create_dir_all(&scratch).map_err(|error| {
        let parent = parent.display();
        anyhow::anyhow!("cannot create a directory in {parent}: {error}; choose another with --dir")
    })?;
    let _remove = RemoveOnDrop(scratch.clone());

    let results: [(StorageBackend, Result<(), OpenError>); 4] = [
        (StorageBackend::File, FileMedium::open(&scratch.join("file")).map(drop)),
        (StorageBackend::Dax, MappedMedium::dax(&scratch.join("dax")).map(drop)),
        (StorageBackend::Emulated, MappedMedium::open(&scratch.join("emulated")).map(drop)),
        (StorageBackend::Memory, Ok(())),
    ];
    let mut supported = Vec::new();
    for (kind, result) in results {
        let guarantee = kind.durability().guarantee();
        match result {
            Ok(()) => {
                found.good(&format!("storage backend {kind} in {}: {guarantee}", parent.display()));
                supported.push(kind.to_string());
            }
            Err(error) => found.bad(&format!(
                "storage backend {kind} in {}: {}",
                parent.display(),
                error.with_hint()
            )),
        }
    }
    if supported.contains(&StorageBackend::File.to_string()) {
        let place = format!("fsync in {}", parent.display());
        match fsync_times(&scratch.join("fsync")) {
            Ok(times) => found.good(&format!(
                "{place}: median {:.2?}, maximum {:.2?} in {} writes of 4 KiB",
                times[times.len() / 2],
                times[times.len() - 1],
                times.len()
            )),
            Err(error) => found.bad(&format!("{place} failed: {error}; check the disk")),
        }
    }
    Ok(supported)
}

/// Times small durable writes to preallocated blocks, which is how the log writes. Returns at least
/// one sample, sorted in ascending order.
fn fsync_times(path: &Path) -> std::io::Result<Vec<Duration>> {
    const BLOCK_BYTES: usize = 4096;
    let file = std::fs::File::create(path)?;
    file.write_all_at(&vec![0; FSYNC_SAMPLES * BLOCK_BYTES], 0)?;
    file.sync_all()?;

    let mut times = Vec::new();
    while times.len() < FSYNC_SAMPLES && times.iter().sum::<Duration>() < FSYNC_TIME_MAX {
        let started = Instant::now();
        file.write_all_at(&[1; BLOCK_BYTES], (times.len() * BLOCK_BYTES) as u64)?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    times.sort();
    Ok(times)
}

struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        // A leftover is harmless.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Checks the clock's resolution, which matters for leases only.
fn clock(found: &mut Findings) {
    let source = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let source = std::fs::read_to_string(source);
    let source = source.map_or_else(|_| "unknown".into(), |text| text.trim().to_owned());

    let mut step = Duration::MAX;
    let mut before = Instant::now();
    for _ in 0..READINGS {
        let now = Instant::now();
        let passed = now - before;
        if !passed.is_zero() {
            step = step.min(passed);
        }
        before = now;
    }

    let text = format!("clock: source {source}, resolution {} ns", step.as_nanos());
    if step < Duration::from_millis(1) {
        found.good(&text);
    } else {
        found.bad(&format!("{text}: too coarse for leases, so leave timers.lease at 0"));
    }
}

/// Shows the RDMA device that a configuration selects, and returns it as `rdma on DEVICE`.
fn selection(file: &Path, config: &Config, found: &mut Findings) -> Result<Option<String>> {
    let name = file.display();
    #[cfg(feature = "rdma")]
    if config.replica.transport == TransportKind::Rdma
        && let Some(options) = config.bare_builder().rdma_options()?
    {
        let selected = quorate_transport_rdma::diagnosis::selection(&options);
        match &selected {
            Ok(selected) => found.good(&format!("{name}: selects {selected}")),
            Err(error) => found.bad(&format!("{name}: cannot select an RDMA device: {error}")),
        }
        let device = selected.as_ref().ok().and_then(|text| text.split(' ').next());
        return Ok(Some(format!("rdma on {}", device.unwrap_or("the configured device"))));
    }
    found.good(&format!("{name}: transport {}", config.replica.transport.name()));
    Ok(None)
}

/// Returns the usable transports, the device for passive followers, and whether no test failed.
#[cfg(feature = "rdma")]
fn transports(args: &DoctorArgs, found: &mut Findings) -> (Vec<String>, Result<String>, bool) {
    if !args.quick {
        eprintln!("         testing RDMA devices, which can take a minute for each");
    }
    let diagnosis =
        quorate_transport_rdma::diagnosis::diagnose(args.device.as_deref(), !args.quick);
    for line in &diagnosis.lines {
        if line.good {
            found.good(&format!("rdma: {}", line.text));
        } else {
            found.bad(&format!("rdma: {}", line.text));
        }
    }

    let mut supported = vec!["tcp".to_owned()];
    supported.extend(cfg!(feature = "shm").then(|| "shm".to_owned()));
    supported.extend(diagnosis.usable.iter().map(|device| format!("rdma on {device}")));
    let passive = match (diagnosis.fenced.first(), diagnosis.usable.is_empty()) {
        (Some(device), _) => Ok(device.clone()),
        (None, true) => Err(anyhow!("there is no usable RDMA device")),
        (None, false) if args.quick => Err(anyhow!(
            "the required fence test, which checks that RDMA write access can be revoked, was \
                 skipped: run without --quick"
        )),
        (None, false) => {
            Err(anyhow!("the RDMA devices use iWARP, on which passive followers are unsafe"))
        }
    };
    (supported, passive, diagnosis.failed.is_empty())
}

#[cfg(not(feature = "rdma"))]
fn transports(_: &DoctorArgs, found: &mut Findings) -> (Vec<String>, Result<String>, bool) {
    found.bad("rdma: not included in this build (feature `rdma`)");
    (
        vec!["tcp".to_owned()],
        Err(anyhow!("this build does not include RDMA (feature `rdma`)")),
        true,
    )
}
