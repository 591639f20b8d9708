//! Reads of the database of `sqlite.rs` that run beside its commands.

use super::{Database, Response, respond};
use axum::http::StatusCode;
use quorate::{Bytes, BytesMut, Consistency, Handle};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::sync::Semaphore;

/// Number of reads at a time. Each has a thread and a connection.
const READS_MAX: u32 = 8;
static PERMITS: Semaphore = Semaphore::const_new(READS_MAX as usize);
const READ_TIME_MAX: Duration = Duration::from_secs(60);
/// Size of the write-ahead log from which on reads run one at a time. SQLite empties it only at a
/// commit without readers, and overlapping reads would never leave it one.
const WAL_BYTES_MAX: u64 = 64 << 20;

impl Database {
    /// Another connection, within a read transaction.
    pub(super) fn begin_read(&self) -> io::Result<Database> {
        // A transaction sees the state of its first read, and not that of its `BEGIN`.
        let begin = "BEGIN; SELECT 1 FROM quorate_position WHERE id = 0";
        let mut view = Self::connect(self.file.clone(), begin).map_err(io::Error::other)?;
        view.must_end_reads = Arc::clone(&self.must_end_reads);

        let must_end = Arc::clone(&self.must_end_reads);
        let began = Instant::now();
        let is_over = move || must_end.load(Ordering::Relaxed) || began.elapsed() > READ_TIME_MAX;
        view.connection.progress_handler(10_000, Some(is_over));
        Ok(view)
    }

    /// Interrupts all reads, and waits until their connections are closed. They would keep the
    /// write-ahead log, which neither a snapshot nor an installation can use.
    ///
    /// SQLite cannot interrupt a single long function, so this fails after `time_max`.
    pub(super) fn end_reads(&self, time_max: Duration) -> io::Result<()> {
        let has_reads = || Arc::strong_count(&self.must_end_reads) > 1;
        let began = Instant::now();
        self.must_end_reads.store(true, Ordering::Relaxed);
        while has_reads() && began.elapsed() < time_max {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.must_end_reads.store(false, Ordering::Relaxed);
        if has_reads() { Err(io::Error::other("a read does not end")) } else { Ok(()) }
    }
}

/// Answers a linearizable query on a thread of its own. `wal` is the write-ahead log.
pub(super) async fn query(replica: Handle, wal: PathBuf, sql: Bytes) -> Response {
    let is_long = fs::metadata(wal).is_ok_and(|file| file.len() > WAL_BYTES_MAX);
    let permit = PERMITS.acquire_many(if is_long { READS_MAX } else { 1 }).await;
    let view = match replica.view::<Database>(Consistency::Linearizable).await {
        Ok(view) => view.state,
        Err(failure) => return respond(Err(failure)),
    };

    let read = tokio::task::spawn_blocking(move || {
        // A task of this kind continues when its client has left, so it holds the permit itself.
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
