//! `quorate doctor`: which transports and durabilities this machine supports, and what others need.

pub(crate) mod connection_check;

use crate::arguments::DoctorArgs;
#[cfg(feature = "rdma")]
use crate::config::network;
use crate::config::{Config, TransportKind};
use crate::doctor::connection_check::Connection;
use crate::hint::Hint;
use anyhow::{Context, Result, anyhow};
use quorate::options::MediumKind;
use quorate_pmem_log::{FileMedium, MappedMedium, OpenError};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Clock readings for the measurement of its resolution.
const READINGS: usize = 20_000;

/// The lines of the output, which are printed at once.
#[derive(Debug, Default)]
pub(crate) struct Findings(Vec<String>);

impl Findings {
    pub(crate) fn good(&mut self, text: &str) {
        self.line(format!("ok       {text}"));
    }

    pub(crate) fn bad(&mut self, text: &str) {
        self.line(format!("missing  {text}"));
    }

    pub(crate) fn line(&mut self, text: String) {
        println!("{text}");
        self.0.push(text);
    }

    pub(crate) fn text(&self) -> String {
        self.0.join("\n") + "\n"
    }
}

/// The results that other programs act on.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct Summary {
    /// Whether a device has passed the fence test.
    pub supports_passive: bool,
    /// False if the fence did not hold on the connection to `--peer`.
    pub is_sound: bool,
    /// The lines that describe that connection.
    pub connection: Vec<String>,
}

/// Prints one line per check, and a summary. With `--peer`, also measures the connection.
///
/// # Errors
/// A file or directory that the arguments name cannot be used, or there is no connection.
pub fn examine(args: &DoctorArgs) -> Result<Summary> {
    let mut found = Findings::default();
    found.line(format!("quorate {} on {}", env!("CARGO_PKG_VERSION"), system()));
    let supports_passive = check_machine(args, &mut found)?;
    let mut summary = Summary { supports_passive, is_sound: true, connection: Vec::new() };

    let config = args.config.as_deref().map(Config::read).transpose()?;
    let connection = || {
        let configured = config.as_ref().map(|config| config.replica.transport);
        let transport = args.transport.or(configured).unwrap_or_else(default_transport);
        let mut rdma = config.as_ref().map(|config| config.rdma.clone()).unwrap_or_default();
        rdma.traffic_class = args.traffic_class.or(rdma.traffic_class);
        Connection { transport, rdma }
    };
    if let Some(address) = &args.listen {
        connection().answer(address, &mut found)?;
    } else if let Some(peer) = &args.peer {
        connection().measure(peer, &mut found, &mut summary)?;
    }

    if let Some(file) = &args.report {
        let written = std::fs::write(file, found.text());
        written.with_context(|| format!("cannot write the report to {}", file.display()))?;
    }
    Ok(summary)
}

/// Kernel and processor architecture.
fn system() -> String {
    let system = rustix::system::uname();
    let text = |part: &std::ffi::CStr| part.to_string_lossy().into_owned();
    format!("{} {} {}", text(system.sysname()), text(system.release()), text(system.machine()))
}

/// Returns whether the machine supports passive followers.
fn check_machine(args: &DoctorArgs, found: &mut Findings) -> Result<bool> {
    let media = media(args.dir.as_deref(), found)?;
    clock(found);
    let (transports, passive) = transports(args.quick, found);
    if let Some(file) = &args.config {
        selection(file, found)?;
    }

    match &passive {
        Ok(device) => {
            found.good(&format!("passive followers: supported by {device}, with durability memory"))
        }
        Err(reason) => found.bad(&format!("passive followers: not supported: {reason}")),
    }
    let followers = if passive.is_ok() { "active, passive" } else { "active" };
    found.line(format!(
        "\nthis machine supports: transport {}; durability {}; followers {followers}",
        join(&transports),
        join(&media)
    ));
    Ok(passive.is_ok())
}

/// RDMA if this machine has a usable device.
fn default_transport() -> TransportKind {
    #[cfg(feature = "rdma")]
    if !quorate_transport_rdma::diagnosis::diagnose(false).usable.is_empty() {
        return TransportKind::Rdma;
    }
    TransportKind::Tcp
}

fn join(words: &[String]) -> String {
    words.join(", ")
}

/// Opens each medium in a temporary directory within `parent`. Returns those that work.
fn media(parent: Option<&Path>, found: &mut Findings) -> Result<Vec<String>> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_path_buf);
    let scratch = parent.join(format!("quorate-doctor-{}", std::process::id()));
    std::fs::create_dir_all(&scratch).with_context(|| {
        format!("cannot create a directory in {}: choose another with --dir", parent.display())
    })?;
    let _remove = RemoveOnDrop(scratch.clone());

    let results: [(MediumKind, Result<(), OpenError>); 4] = [
        (MediumKind::File, FileMedium::open(&scratch.join("file")).map(drop)),
        (MediumKind::Dax, MappedMedium::dax(&scratch.join("dax")).map(drop)),
        (MediumKind::Emulated, MappedMedium::open(&scratch.join("emulated")).map(drop)),
        (MediumKind::Memory, Ok(())),
    ];
    let mut supported = Vec::new();
    for (kind, result) in results {
        let survives = match kind {
            MediumKind::Memory => "no restart".to_string(),
            _ => kind.durability().to_string(),
        };
        match result {
            Ok(()) => {
                found.good(&format!(
                    "durability {kind} in {}: survives {survives}",
                    parent.display()
                ));
                supported.push(kind.to_string());
            }
            Err(error) => found.bad(&format!(
                "durability {kind} in {}: {}",
                parent.display(),
                error.with_hint()
            )),
        }
    }
    Ok(supported)
}

struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        // A leftover in the temporary directory is harmless.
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
        found.bad(&format!("{text}: too coarse for leases, keep lease = 0"));
    }
}

/// Shows the RDMA device that a configuration selects.
fn selection(file: &Path, found: &mut Findings) -> Result<()> {
    let config = Config::read(file)?;
    let name = file.display();
    #[cfg(feature = "rdma")]
    if config.replica.transport == TransportKind::Rdma
        && let Some(options) = network(&config).rdma_options()?
    {
        match quorate_transport_rdma::diagnosis::selection(&options) {
            Ok(selected) => found.good(&format!("{name}: selects {selected}")),
            Err(error) => found.bad(&format!("{name}: selects no RDMA device: {error}")),
        }
        return Ok(());
    }
    found.good(&format!("{name}: transport {}", config.replica.transport.name()));
    Ok(())
}

/// The supported transports, and the device for passive followers or why there is none.
#[cfg(feature = "rdma")]
fn transports(quick: bool, found: &mut Findings) -> (Vec<String>, Result<String>) {
    let diagnosis = quorate_transport_rdma::diagnosis::diagnose(!quick);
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
        (None, false) if quick => Err(anyhow!("the fence test was skipped: run without --quick")),
        (None, false) => Err(anyhow!("the fence test failed: see above")),
    };
    (supported, passive)
}

#[cfg(not(feature = "rdma"))]
fn transports(_quick: bool, found: &mut Findings) -> (Vec<String>, Result<String>) {
    found.bad("rdma: not included in this build (feature `rdma`)");
    (vec!["tcp".to_owned()], Err(anyhow!("this build does not include RDMA (feature `rdma`)")))
}
