//! `quorate-soft-roce lab`, which runs a script on this host and carries out its
//! [steps](crate::steps) in virtual machines.

use crate::faults::{Fault, check_host};
use crate::output::{History, Labeled};
use crate::run::{self, Caller, INTERRUPTED, Limits, POLL_INTERVAL, TIMED_OUT};
use crate::steps::{Request, SOCKET, Step, Target};
use crate::{LabArgs, Options};
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quorate_soft_roce::wire::{self, Kind};
use quorate_soft_roce::{Event, Host, Lab, Running, Signal, Status};
use rustix::process::{Pid, kill_process};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant};

/// How long a program may take to disappear after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the script may take to clean up after SIGTERM.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &LabArgs) -> Result<ExitCode> {
    let options = &args.options;
    let interrupted = run::catch_interrupts()?;
    let Some(lab) = run::boot(options, run::builder(options, args.hosts)?, &interrupted)? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };

    // Whoever can reach the socket can run programs as this user, so keep it private.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("quorate-").permissions(private).tempdir()?;
    let socket = directory.path().join("lab");
    let listener = UnixListener::bind(&socket)?;
    listener.set_nonblocking(true)?;
    let mut script = spawn_script(options, &lab, &socket)?;

    let limits = Limits::new(options, &interrupted);
    let server = Server { options, lab: &lab, state: Mutex::default(), has_ended: false.into() };
    let code = std::thread::scope(|scope| {
        let code = server.serve(scope, &listener, &mut script, &limits);
        stop_script(&mut script);
        // End the steps that are still in progress, because the scope waits for their threads.
        server.has_ended.store(true, Ordering::Relaxed);
        lab.hosts().iter().for_each(Host::kill);
        code
    })?;
    run::judge(options, &lab, code).map(ExitCode::from)
}

fn spawn_script(options: &Options, lab: &Lab, socket: &Path) -> Result<Child> {
    let mut command = run::local_command(options)?;
    command.env(SOCKET, socket).envs(run::lab_variables(lab));

    // Let the script find this tool, even if it is not installed.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = std::env::current_exe()?.with_file_name("");
    command.env("PATH", std::env::join_paths(std::env::split_paths(&path).chain([own]))?);

    command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))
}

fn stop_script(script: &mut Child) {
    if !matches!(script.try_wait(), Ok(None)) {
        return;
    }
    // These calls fail if the script has just exited.
    let _ = kill_process(Pid::from_child(script), Signal::TERM);
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    while matches!(script.try_wait(), Ok(None)) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = script.kill();
}

struct Server<'a> {
    options: &'a Options,
    lab: &'a Lab,
    state: Mutex<State>,
    has_ended: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The programs that `start` has started, with their names.
    started: Vec<(String, Labeled)>,
    /// Their output since the last fault.
    history: History,
    /// The exit code of the first one that failed.
    failure: Option<u8>,
}

impl State {
    /// Shows the programs' output, and removes those that have exited.
    fn poll(&mut self) -> Result<()> {
        for (name, mut labeled) in std::mem::take(&mut self.started) {
            match labeled.forward(&mut self.history)? {
                None => self.started.push((name, labeled)),
                Some(status) if status.success() => {}
                Some(status) => {
                    let host = labeled.host;
                    eprintln!("quorate-soft-roce: {name} failed on host {host} ({status})");
                    self.failure.get_or_insert(status.code());
                }
            }
        }
        Ok(())
    }
}

impl Server<'_> {
    /// Serves the script until it exits or the test fails, and returns the exit code.
    fn serve<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        listener: &UnixListener,
        script: &mut Child,
        limits: &Limits<'_>,
    ) -> Result<u8> {
        loop {
            // Each step gets a thread, because the script may run several in parallel.
            while let Ok((client, _)) = listener.accept() {
                scope.spawn(move || self.answer(client));
            }

            let status = script.try_wait()?;
            let mut state = self.state.lock();
            state.poll()?;
            if let Some(code) = limits.exceeded().or(state.failure) {
                return Ok(code);
            }
            if let Some(status) = status {
                return Ok(Status::of(status).code());
            }
            drop(state);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn answer(&self, mut client: UnixStream) {
        let result = self.step(&mut client).and_then(|status| Ok(serde_json::to_vec(&status)?));
        // This fails if the client was killed.
        let _ = match result {
            Ok(status) => wire::write(&mut client, Kind::Exit, 0, &status),
            Err(_) if self.has_ended.load(Ordering::Relaxed) => return,
            Err(error) => {
                wire::write(&mut client, Kind::Failed, 0, format!("{error:#}").as_bytes())
            }
        };
    }

    fn step(&self, client: &mut UnixStream) -> Result<Status> {
        let Request { step, caller } = serde_json::from_slice(&wire::read(client)?.payload)
            .context("the script uses another version of quorate-soft-roce: check your PATH")?;
        match step {
            Step::Start(target) => {
                let labeled = Labeled::new(target.host, self.spawn(&target, &caller)?);
                self.state.lock().started.push((target.command.join(" "), labeled));
                Ok(Status::Code(0))
            }
            Step::Exec(target) => relay(&self.spawn(&target, &caller)?, client),
            Step::Wait { host, timeout, text } => self.wait(host, timeout, &text, client),
            Step::Fault { fault } => {
                self.inject(&fault)?;
                Ok(Status::Code(0))
            }
        }
    }

    fn hosts(&self) -> u16 {
        self.lab.hosts().len() as u16
    }

    fn spawn(&self, target: &Target, caller: &Caller) -> Result<Running> {
        check_host(target.host, self.hosts())?;
        let host = self.lab.host(target.host);
        host.spawn(&caller.program(&target.command, host)?)
    }

    fn wait(
        &self,
        host: Option<u16>,
        seconds: u32,
        text: &str,
        client: &mut UnixStream,
    ) -> Result<Status> {
        if let Some(host) = host {
            check_host(host, self.hosts())?;
        }
        let deadline = Instant::now() + Duration::from_secs(seconds.into());
        loop {
            let found = self.state.lock().history.find(host, text);
            if let Some(line) = found {
                wire::write(client, Kind::Stdout, 0, line.as_bytes())?;
                return Ok(Status::Code(0));
            }
            if Instant::now() > deadline {
                let who =
                    host.map_or("no host".into(), |host| format!("no program on host {host}"));
                let message = format!("quorate-soft-roce: {who} printed {text:?} in {seconds} s\n");
                wire::write(client, Kind::Stderr, 0, message.as_bytes())?;
                return Ok(Status::Code(TIMED_OUT.into()));
            }
            ensure!(!self.has_ended.load(Ordering::Relaxed), "the lab has ended");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn inject(&self, fault: &Fault) -> Result<()> {
        fault.check(self.hosts())?;

        // Forget the output before the fault takes effect, or `wait` could miss a quick reaction.
        let mut state = self.state.lock();
        state.poll()?;
        state.history = History::default();
        run::log(self.options, &format!("fault: {fault:?}"));
        let victims = match *fault {
            Fault::Kill { host } | Fault::PowerOff { host } => {
                Vec::from_iter(state.started.extract_if(.., |(_, labeled)| labeled.host == host))
            }
            _ => Vec::new(),
        };
        drop(state);

        if let Fault::Kill { host } = fault {
            ensure!(!victims.is_empty(), "host {host} runs no program that `start` has started");
            for (_, labeled) in &victims {
                labeled.program.signal(Signal::KILL)?;
            }
            // A restarted program needs the ports and file locks of its predecessor.
            for (name, labeled) in victims {
                labeled
                    .program
                    .wait(KILL_TIMEOUT)
                    .with_context(|| format!("cannot kill {name}"))?;
            }
        }
        fault.inject(self.lab)
    }
}

/// Sends a program's output to the client, and returns its status.
fn relay(program: &Running, client: &mut UnixStream) -> Result<Status> {
    loop {
        match program.next(Duration::from_secs(1))? {
            Some(Event::Stdout(piece)) => wire::write(client, Kind::Stdout, 0, &piece)?,
            Some(Event::Stderr(piece)) => wire::write(client, Kind::Stderr, 0, &piece)?,
            Some(Event::Exit(status)) => return Ok(status),
            // Find out whether the client was killed, so that the program is killed too.
            None => wire::write(client, Kind::Stdout, 0, &[])?,
        }
    }
}
