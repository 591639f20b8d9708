//! Creating and closing a client.

use crate::arguments::{output, required};
use crate::client_options::ClientOptions;
use crate::error::{Code, Error, entry, free, unless_inherited};
use crate::queue::Queue;
use crate::replica::Replica;
use crate::requests::{submit_to_any, with_value};
use quorate::Failure;
use quorate::client::ConnectError;
use std::ffi::{c_char, c_int};
use std::mem::MaybeUninit;

/// A connection to a cluster. It finds the leader, fails over to another replica when necessary,
/// and retries requests without ever executing a command twice. Each client has a thread, and only
/// requests of the same client are sent in batches, so create one per process and cluster.
pub struct Client {
    pub(crate) inner: quorate::Client,
    /// The ID of the process that has created it.
    process: u32,
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        let is_io = matches!(error, ConnectError::Thread(_));
        Self::new(if is_io { Code::QUORATE_IO } else { Code::QUORATE_INVALID }, error.to_string())
    }
}

/// Creates a client of a cluster in other processes, whose replicas have the option
/// `remote.listen`. This copies `options`, returns at once and connects in the background. Send
/// requests through a queue from quorate_client_queue_new().
#[unsafe(no_mangle)]
pub extern "C" fn quorate_connect(
    options: Option<&ClientOptions>,
    client: Option<&mut MaybeUninit<Option<Box<Client>>>>,
) -> Code {
    entry(|| {
        let client = output(client, "client")?;
        let inner = quorate::Client::with_options(required(options, "options")?.resolve()?)?;
        *client = Some(Box::new(Client { inner, process: std::process::id() }));
        Ok(())
    })
}

/// Creates a client of the replica in this process, which needs no client port. Use it to open
/// sessions there. They have no principal, and cannot fail over to another replica. The replica may
/// be stopped first.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_connect_local(
    replica: Option<&Replica>,
    client: Option<&mut MaybeUninit<Option<Box<Client>>>>,
) -> Code {
    entry(|| {
        let client = output(client, "client")?;
        let inner = quorate::Client::local(&required(replica, "replica")?.running.handle())?;
        *client = Some(Box::new(Client { inner, process: std::process::id() }));
        Ok(())
    })
}

/// Creates the client of shard `id`, if the addresses of `client` belong to hosts of shards. All
/// shards share one thread, and one connection to each host. Free it like any client, in any order.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_shard(
    client: Option<&Client>,
    id: u16,
    shard: Option<&mut MaybeUninit<Option<Box<Client>>>>,
) -> Code {
    entry(|| {
        let shard = output(shard, "shard")?;
        let Client { inner, process } = required(client, "client")?;
        *shard = Some(Box::new(Client { inner: inner.shard(id), process: *process }));
        Ok(())
    })
}

/// Returns the transport of the current connection as a static string: "tcp", "rdma" or "shm". It
/// is empty while the client is not connected, and for NULL.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_transport(client: Option<&Client>) -> *const c_char {
    let transport = client.and_then(|client| client.inner.transport());
    let name = [c"tcp", c"rdma", c"shm"].into_iter().find(|it| it.to_str().ok() == transport);
    name.unwrap_or_default().as_ptr()
}

/// Returns 1 if the client has a connection to a replica, and 0 if it has none or is NULL.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_is_connected(client: Option<&Client>) -> c_int {
    client.is_some_and(|client| client.inner.is_connected()).into()
}

/// Fails with the reason why the client last lost a replica or could not connect to one, so that
/// quorate_last_error() has the text. The error stays after the client has reconnected. Returns
/// QUORATE_OK if there has never been one.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_last_error(client: Option<&Client>) -> Code {
    entry(|| {
        let Some(reason) = required(client, "client")?.inner.last_error() else { return Ok(()) };
        let text = reason.to_string();
        Err(Error::new(Error::from(Failure::Rejected(reason)).code, text))
    })
}

/// Closes the queue's client, with all of its sessions and feeds. Later requests fail with
/// QUORATE_STOPPED. This completes when every outstanding command has its outcome, which takes at
/// most its timeout, and the sessions have ended. It fails if one of those commands has failed.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_close(queue: Option<&Queue>, user_data: u64) -> Code {
    submit_to_any(queue, user_data, |endpoint| with_value(endpoint.client()?.close(), |()| 0))
}

/// Frees the handle. The client stays open until its queues, sessions and feeds are freed too.
/// Freeing the last of them closes it, and blocks until that is done, so a program that then exits
/// loses no command.
#[unsafe(no_mangle)]
pub extern "C" fn quorate_client_free(client: Option<Box<Client>>) {
    free(client.and_then(|client| unless_inherited(client, |it| it.process)));
}
