//! Concurrent reads for `sqlite.rs`. Each read has its own connection and doesn't block commands.

use super::{Database, Response, respond};
use axum::http::StatusCode;
use quorate::{Bytes, BytesMut, Consistency, Handle};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::sync::Semaphore;

/// The maximum number of concurrent reads. Each uses a thread and a connection.
const READS_MAX: u32 = 8;
static PERMITS: Semaphore = Semaphore::const_new(READS_MAX as usize);
const READ_TIME_MAX: Duration = Duration::from_secs(60);
/// Once the write-ahead log exceeds this size, reads run one at a time. SQLite can only reset the
/// log on a commit with no open readers, so overlapping reads would let it grow forever.
const WAL_BYTES_MAX: u64 = 64 << 20;

impl Database {
    /// Opens another connection and starts a read transaction on it.
    pub(super) fn begin_read(&self) -> io::Result<Database> {
        // SQLite pins a transaction's state at its first read, not at `BEGIN`, so read right away.
        let begin = "BEGIN; SELECT 1 FROM quorate_position WHERE id = 0";
        let mut view = Self::connect(self.file.clone(), begin).map_err(io::Error::other)?;
        view.must_end_reads = Arc::clone(&self.must_end_reads);

        let must_end = Arc::clone(&self.must_end_reads);
        let began = Instant::now();
        let is_over = move || must_end.load(Ordering::Relaxed) || began.elapsed() > READ_TIME_MAX;
        view.connection.progress_handler(10_000, Some(is_over)).map_err(io::Error::other)?;
        Ok(view)
    }

    /// Interrupts all reads, and waits until their connections are closed. Open readers pin the
    /// write-ahead log, which prevents us from taking or installing a snapshot.
    ///
    /// SQLite can't interrupt a single long-running function, so this gives up after `time_max`.
    pub(super) fn end_reads(&self, time_max: Duration) -> io::Result<()> {
        let has_reads = || Arc::strong_count(&self.must_end_reads) > 1;
        let began = Instant::now();
        self.must_end_reads.store(true, Ordering::Relaxed);
        while has_reads() && began.elapsed() < time_max {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.must_end_reads.store(false, Ordering::Relaxed);
        if has_reads() { Err(io::Error::other("timed out waiting for reads")) } else { Ok(()) }
    }
}

/// Answers a linearizable query on its own thread. `wal` is the path of the write-ahead log.
pub(super) async fn query(replica: Handle, wal: PathBuf, sql: Bytes) -> Response {
    let is_long = fs::metadata(wal).is_ok_and(|file| file.len() > WAL_BYTES_MAX);
    let permit = PERMITS.acquire_many(if is_long { READS_MAX } else { 1 }).await;
    let view = match replica.view::<Database>(Consistency::Linearizable).await {
        Ok(view) => view.state,
        Err(failure) => return respond(Err(failure)),
    };

    let read = tokio::task::spawn_blocking(move || {
        // A blocking task keeps running if the client disconnects, so it has to own the permit.
        let mut reply = BytesMut::new();
        let outcome = view.run(&sql, false, &mut reply);
        drop((view, permit));
        outcome.map(|()| reply.freeze())
    });
    match read.await.expect("a read does not panic") {
        Ok(reply) => respond(Ok(reply)),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n").into()),
    }
}
