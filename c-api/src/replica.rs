//! Starting, inspecting and stopping a replica.

use crate::arguments::{c_string, output, required, string};
use crate::error::{Code, Error, entry, free, reject_in_callback, unless_inherited};
use crate::machine::{self, Callbacks, Machine};
use crate::options::Options;
use quorate::Handle;
use quorate_ffi::thread::CpuMask;
use std::ffi::{CString, c_char};
use std::fs::File;
use std::mem::MaybeUninit;
use std::sync::{Arc, mpsc};

/// A running replica.
pub struct Replica {
    pub(crate) running: quorate::Replica,
    pub(crate) cpus: CpuMask,
    /// The ID of the process that has created it.
    process: u32,
    /// See [`machine::start`].
    _callbacks: Arc<Callbacks>,
    /// Dropped after the replica has stopped.
    _last_callback: LastCallback,
}

/// Dropping this waits until no thread can call the state machine any more.
pub(crate) struct LastCallback(pub(crate) mpsc::Receiver<()>);

impl Drop for LastCallback {
    fn drop(&mut self) {
        let _ = self.0.recv();
    }
}

/// Starts a replica on its own threads, and copies `options` and `machine`. It returns without
/// waiting for the cluster (see quorate_init() and quorate_ready()). If it fails, no more callbacks
/// are made.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_start(
    options: Option<&Options>,
    machine: *const Machine,
    replica: Option<&mut MaybeUninit<Option<Box<Replica>>>>,
) -> Code {
    entry(|| {
        let replica = output(replica, "replica")?;
        let builder = required(options, "options")?.builder()?;
        reject_in_callback()?;
        let (in_use, released) = mpsc::channel();
        let _last_callback = LastCallback(released);
        // SAFETY: the caller passes a table as the header describes it, or NULL.
        let (running, _callbacks) = unsafe { machine::start(builder, machine, in_use) }?;
        let (cpus, process) = (CpuMask::current(), std::process::id());
        *replica = Some(Box::new(Replica { running, cpus, process, _callbacks, _last_callback }));
        Ok(())
    })
}

/// Stops and frees the replica. It hands over the leadership, takes a checkpoint and waits for
/// running callbacks, and the state machine is never called after it returns. The replica's queues
/// stay valid, and their outstanding requests complete, if need be with an error.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_stop(replica: *mut Replica) -> Code {
    entry(|| {
        if !replica.is_null() {
            reject_in_callback()?;
            // SAFETY: the pointer comes from `quorate_start`, and the caller gives it up.
            let replica = unsafe { Box::from_raw(replica) };
            drop(unless_inherited(replica, |it| it.process));
        }
        Ok(())
    })
}

/// Restores the backup file `path` into the `directory` set in `options`, which must be empty, and
/// blocks until the result is durable. Afterwards, start all replicas and call quorate_init() to
/// create a new cluster with that state. The other replicas may start empty. An on-disk state
/// machine must start empty on every replica.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_restore(options: Option<&Options>, path: *const c_char) -> Code {
    entry(|| {
        let builder = required(options, "options")?.bare_builder();
        // SAFETY: the caller passes a string or NULL.
        let path = unsafe { string(path, "path") }?;
        builder.restore(File::open(path).map_err(|error| Error::file(path, error))?)?;
        Ok(())
    })
}

/// Stores the leader's ID in `id`, or 0 if none is known. You don't need this to propose commands,
/// because any replica accepts them.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_leader(
    replica: Option<&Replica>,
    id: Option<&mut MaybeUninit<u16>>,
) -> Code {
    entry(|| {
        let id = output(id, "id")?;
        *id = required(replica, "replica")?.running.handle().leader().map_or(0, |it| it.0);
        Ok(())
    })
}

fn report(
    replica: Option<&Replica>,
    text: Option<&mut MaybeUninit<*mut c_char>>,
    render: fn(&Handle) -> String,
) -> Code {
    entry(|| {
        let text = output(text, "text")?;
        *text = c_string(&render(&required(replica, "replica")?.running.handle())).into_raw();
        Ok(())
    })
}

/// Stores one line of JSON in `text`: role, members, progress, each link's transport, and
/// "unhealthy_reason", which is empty if all is well. It may be up to 50 ms old. Free it with
/// quorate_string_free().
#[unsafe(no_mangle)]
pub extern "C" fn quorate_status(
    replica: Option<&Replica>,
    text: Option<&mut MaybeUninit<*mut c_char>>,
) -> Code {
    report(replica, text, |it| serde_json::to_string(&it.status()).expect("a status serializes"))
}

/// Stores the metrics in `text`, in Prometheus's text format. Free it with quorate_string_free().
#[unsafe(no_mangle)]
pub extern "C" fn quorate_metrics(
    replica: Option<&Replica>,
    text: Option<&mut MaybeUninit<*mut c_char>>,
) -> Code {
    report(replica, text, Handle::metrics)
}

/// Frees a string from quorate_status() or quorate_metrics(). Its length must be unchanged.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn quorate_string_free(text: *mut c_char) {
    if !text.is_null() {
        // SAFETY: the pointer comes from `CString::into_raw`, and the caller gives it up.
        free(unsafe { CString::from_raw(text) });
    }
}
