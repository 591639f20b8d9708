//! Fuzzes the admin port: what a stranger sends to it, and what an operator can ask of it.

use quorate::admin::{self, Reply, Request};
use quorate::members::{Address, MemberChange};
use quorate::options::StorageBackend;
use quorate::{Handle, NodeId, Replica, Secret};
use quorate_rig::machines::Nothing;
use quorate_support::network::MemoryNetwork;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::runtime::{Builder, Runtime};

const SECRET: &str = "the secret of the operators";
const PIPE_BYTES: usize = 4096;

/// A stopped replica, which answers at once and never dials an address from the input.
static REPLICA: LazyLock<Handle> = LazyLock::new(|| {
    let transport = Box::new(MemoryNetwork::new(0).endpoint(NodeId(1), &[]));
    let builder = Replica::builder(1).members(["a:1"]).storage_backend(StorageBackend::Memory);
    builder.transport(transport).start(Nothing).expect("the replica starts").handle()
});
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));

/// Sends `data` to the port without knowing the secret, which must never be served. If `data` is a
/// request, it is also sent with the secret, and must then get a reply.
pub fn admin_port(data: &[u8]) {
    let secret = Secret::new(SECRET);
    RUNTIME.block_on(async {
        let (stranger, port) = duplex(PIPE_BYTES);
        let (mut input, mut output) = tokio::io::split(stranger);
        let send = async {
            output.write_all(data).await?;
            output.shutdown().await
        };
        let mut received = Vec::new();
        let (served, _, _): (_, io::Result<()>, _) = tokio::join!(
            admin::serve(port, &secret, &REPLICA),
            send,
            input.read_to_end(&mut received)
        );
        assert!(served.is_err(), "a stranger was served");

        let Ok(request) = serde_json::from_slice::<Request>(data) else { return };
        let text = serde_json::to_vec(&request).expect("a request can be serialized");
        assert_eq!(serde_json::from_slice(&text).ok(), Some(request.clone()));
        let (operator, port) = duplex(PIPE_BYTES);
        let ask = async {
            let reply = admin::call(operator, &secret, &request, Duration::ZERO).await?;
            if let Ok(Reply::Backup(mut backup)) = reply {
                assert!(backup.next().await.is_err(), "a stopped replica took a backup");
            }
            io::Result::Ok(())
        };
        let (asked, _) = tokio::join!(ask, admin::serve(port, &secret, &REPLICA));
        assert!(asked.is_ok() || text.len() > PIPE_BYTES, "no reply: {asked:?}");
    });
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let new = Address { node: NodeId(4), peer: "a:1".into(), client: String::new() };
    let requests = [
        Request::Status,
        Request::Init { skip_grace: true },
        Request::ChangeMember(MemberChange::Replace { old: NodeId(1), new }),
        Request::Transfer { to: Some(NodeId(2)) },
        Request::Activate { version: 2 },
        Request::Checkpoint,
        Request::Rebuild,
        Request::ResetTime,
        Request::Backup,
        Request::Sessions { after: String::new() },
        Request::EndSession { name: "a".into() },
    ];
    let mut seeds = Vec::from_iter(requests.iter().flat_map(serde_json::to_vec));

    // What an operator sends before the port has replied.
    let hello = RUNTIME.block_on(async {
        let (operator, mut port) = duplex(PIPE_BYTES);
        let (secret, mut hello) = (Secret::new(SECRET), Vec::new());
        tokio::select! {
            _ = admin::call(operator, &secret, &Request::Status, Duration::ZERO) => {}
            _ = port.read_buf(&mut hello) => {}
        }
        hello
    });
    seeds.push(hello);
    seeds
}
