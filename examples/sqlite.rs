//! A replicated SQLite: three processes, each with a database file and SQL over HTTP.
//!
//! ```sh
//! quorate setup --service sqlite --dir target/sqlite localhost:7001 localhost:7002 localhost:7003
//! for n in 1 2 3; do
//!     cargo run --bin sqlite -- target/sqlite/localhost_700$n/replica.toml 127.0.0.1:800$n &
//! done
//! quorate init --config target/sqlite/localhost_7001/replica.toml   # the first time only
//!
//! curl 127.0.0.1:8001/execute -d "CREATE TABLE notes (text); INSERT INTO notes VALUES ('hi')"
//! curl 127.0.0.1:8002/query -d "SELECT * FROM notes"
//! ```
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use quorate::durable::{
    Durable, DurableStateMachine, ReceivedFiles, Snapshot, SnapshotFile, Syncer,
};
use quorate::{Builder, Bytes, BytesMut, Context, Failure, Handle};
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Batch, Connection, Error, ErrorCode, OptionalExtension};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

mod sqlite_reads;
#[cfg(test)]
mod sqlite_simulation;

/// Functions whose results differ between replicas, or after a restart.
const FORBIDDEN_FUNCTIONS: &str = "random randomblob changes total_changes last_insert_rowid \
    date time datetime julianday unixepoch strftime timediff current_date current_time \
    current_timestamp sqlite_version sqlite_source_id";

/// Words that a command must not contain. `OR ROLLBACK` would discard other clients' commands, and
/// `AUTOINCREMENT` can fail with the same error as a full disk. The rest match internal tables that
/// differ between replicas. We check the text because the authorizer misses some reads of them.
const FORBIDDEN_WORDS: &str = "rollback autoincrement sqlite_ dbstat quorate_position";

/// The first byte of a reply.
const SUCCESS: u8 = b'+';
const REFUSAL: u8 = b'-';

struct Database {
    file: PathBuf,
    /// Always has a transaction open. `commit` commits it and begins the next one.
    connection: Connection,
    /// True while we are running a client's SQL rather than our own.
    is_restricted: Arc<AtomicBool>,
    /// Set if a client uses the highest possible row ID, after which SQLite picks IDs at random.
    has_used_last_id: Arc<AtomicBool>,
    /// Tells running reads to stop. Every view holds a clone and drops it after its connection, so
    /// the reference count shows whether any reader is still open.
    must_end_reads: Arc<AtomicBool>,
}

impl Database {
    fn open(file: PathBuf) -> rusqlite::Result<Self> {
        // With `NORMAL`, a commit is atomic but only becomes durable when `syncer` runs. Foreign
        // keys are off because a deferred violation would fail the commit that all clients share.
        let setup = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
            PRAGMA journal_size_limit = 16777216; PRAGMA foreign_keys = OFF;
            CREATE TABLE IF NOT EXISTS quorate_position (id INTEGER PRIMARY KEY, position BLOB);
            BEGIN";
        Self::connect(file, setup)
    }

    /// Opens a connection, runs `setup`, and installs the hooks that restrict clients' SQL.
    fn connect(file: PathBuf, setup: &str) -> rusqlite::Result<Self> {
        let mut connection = Connection::open(&file)?;
        connection.execute_batch(setup)?;
        for name in FORBIDDEN_FUNCTIONS.split(' ') {
            let text = format!("{name}() is not deterministic; use a literal value instead");
            let refuse = move |_: &mut rusqlite::functions::Context| Err::<u8, _>(refusal(&text));
            connection.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, refuse)?;
        }

        let is_restricted = Arc::new(AtomicBool::new(false));
        let is_client = Arc::clone(&is_restricted);
        connection.authorizer(Some(move |request: AuthContext<'_>| {
            let is_denied = is_client.load(Ordering::Relaxed) && !is_allowed(&request);
            if is_denied { Authorization::Deny } else { Authorization::Allow }
        }))?;
        let has_used_last_id = Arc::new(AtomicBool::new(false));
        let is_last = Arc::clone(&has_used_last_id);
        connection.update_hook(Some(move |_, _: &str, _: &str, row_id| {
            is_last.fetch_or(row_id == i64::MAX, Ordering::Relaxed);
        }))?;
        Ok(Self {
            file,
            connection,
            is_restricted,
            has_used_last_id,
            must_end_reads: Arc::default(),
        })
    }

    /// Runs a client's statements atomically, and replies with their rows or their error.
    fn run(&self, sql: &[u8], may_write: bool, reply: &mut BytesMut) -> rusqlite::Result<()> {
        self.connection.prepare_cached("SAVEPOINT client")?.execute([])?;
        reply.extend_from_slice(&[SUCCESS]);
        self.is_restricted.store(true, Ordering::Relaxed);
        let mut outcome = self.write_rows(&String::from_utf8_lossy(sql), may_write, reply);
        self.is_restricted.store(false, Ordering::Relaxed);
        if self.has_used_last_id.swap(false, Ordering::Relaxed) {
            outcome = Err(refusal("a row ID must be below 9223372036854775807"));
        }

        match outcome {
            Ok(()) => {}
            Err(error) if is_local_failure(&error) => return Err(error),
            Err(error) => {
                self.connection.execute_batch("ROLLBACK TO client")?;
                reply.clear();
                reply.extend_from_slice(format!("{}{error}\n", char::from(REFUSAL)).as_bytes());
            }
        }
        self.connection.prepare_cached("RELEASE client")?.execute([]).map(drop)
    }

    fn write_rows(&self, sql: &str, may_write: bool, reply: &mut BytesMut) -> rusqlite::Result<()> {
        let lowercase = sql.to_ascii_lowercase();
        let forbidden = FORBIDDEN_WORDS.split(' ').find(|word| lowercase.contains(word));
        if may_write && let Some(word) = forbidden {
            return Err(refusal(&format!("a command must not contain `{word}`")));
        }
        let mut statements = Batch::new(&self.connection, sql);
        while let Some(mut statement) = statements.next()? {
            if !may_write && !statement.readonly() {
                return Err(refusal("/query is read-only; send this statement to /execute"));
            }
            if may_write && statement.is_explain() > 0 {
                return Err(refusal("query plans vary by replica; send EXPLAIN to /query"));
            }
            let columns = statement.column_count();
            let mut rows = statement.raw_query();
            while let Some(row) = rows.next()? {
                let fields: Vec<_> = (0..columns).map(|at| text(row.get_ref_unwrap(at))).collect();
                reply.extend_from_slice((fields.join("|") + "\n").as_bytes());
                if reply.len() > 16 << 20 {
                    return Err(refusal("the result exceeds 16 MiB: add a LIMIT"));
                }
            }
        }
        Ok(())
    }
}

/// Clients may use the tables, indexes and views of the main database.
fn is_allowed(request: &AuthContext<'_>) -> bool {
    use AuthAction::*;
    match request.action {
        CreateTable { .. } | CreateView { .. } => request.database_name == Some("main"),
        CreateIndex { .. } | DropIndex { .. } | Reindex { .. } | Function { .. } => true,
        AlterTable { .. } | DropTable { .. } | DropView { .. } | Select | Recursive => true,
        Read { .. } | Insert { .. } | Update { .. } | Delete { .. } => true,
        _ => false,
    }
}

/// Whether the error may be specific to this replica, such as an I/O error. It must not become a
/// reply, because the same command may succeed on the other replicas.
fn is_local_failure(error: &Error) -> bool {
    use ErrorCode::*;
    error.sqlite_error_code().is_some_and(|code| {
        let sql_errors = [Unknown, ConstraintViolation, TypeMismatch, TooBig];
        !sql_errors.contains(&code) && code != AuthorizationForStatementDenied
    })
}

fn refusal(text: &str) -> Error {
    Error::UserFunctionError(text.into())
}

fn text(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into(),
    }
}

impl DurableStateMachine for Database {
    fn position(&mut self) -> io::Result<Option<Vec<u8>>> {
        let sql = "SELECT position FROM quorate_position";
        self.connection.query_row(sql, [], |row| row.get(0)).optional().map_err(io::Error::other)
    }

    fn apply(&mut self, _: &Context, sql: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.run(sql, true, reply).map_err(io::Error::other)
    }

    fn query(&self, _: &Context, sql: &[u8], reply: &mut BytesMut) -> io::Result<()> {
        self.run(sql, false, reply).map_err(io::Error::other)
    }

    fn commit(&mut self, position: &[u8]) -> io::Result<()> {
        let sql = "REPLACE INTO quorate_position VALUES (1, ?)";
        self.connection.execute(sql, [position]).map_err(io::Error::other)?;
        self.connection.execute_batch("COMMIT; BEGIN").map_err(io::Error::other)
    }

    fn snapshot(&mut self) -> io::Result<Box<dyn Snapshot>> {
        // This method blocks commands, so give up quickly. The replica retries after an error.
        self.end_reads(Duration::from_millis(200))?;

        // Move the write-ahead log into the database file, then open a read transaction. While
        // that is open, later commits stay in the write-ahead log and the file doesn't change.
        let freeze = || {
            self.connection.execute_batch("COMMIT")?;
            let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
            let is_busy = self.connection.query_row(checkpoint, [], |row| row.get(0));
            self.connection.execute_batch("BEGIN")?;
            if is_busy? {
                return Err(refusal("another process is reading the database"));
            }
            let reader = Connection::open(&self.file)?;
            reader.execute_batch("BEGIN")?;
            reader.query_row("SELECT count(*) FROM quorate_position", [], |_| Ok(()))?;
            Ok(Frozen { file: self.file.clone(), _reader: reader })
        };
        Ok(Box::new(freeze().map_err(io::Error::other)?))
    }

    fn install(&mut self, files: &mut ReceivedFiles<'_>) -> io::Result<()> {
        let received = self.file.with_extension("received");
        // A crash may have interrupted an earlier attempt.
        let _ = fs::remove_file(&received);
        files.next_file()?;
        files.save(&received)?;

        // Close every connection so that SQLite deletes the old write-ahead log, which must never
        // be applied to the new file.
        self.end_reads(Duration::MAX)?;
        let placeholder = Connection::open_in_memory().map_err(io::Error::other)?;
        let closed = std::mem::replace(&mut self.connection, placeholder).close();
        closed.map_err(|(_, error)| io::Error::other(error))?;
        if fs::exists(self.file.with_extension("db-wal"))? {
            return Err(io::Error::other("another process has the database open"));
        }
        let directory = File::open(self.file.with_file_name("."))?;
        directory.sync_all()?;
        fs::rename(&received, &self.file)?;
        directory.sync_all()?;
        *self = Self::open(self.file.clone()).map_err(io::Error::other)?;
        Ok(())
    }

    fn syncer(&self) -> Option<Syncer> {
        // We only need to sync the write-ahead log. SQLite syncs the database file itself.
        let wal = self.file.with_extension("db-wal");
        Some(Arc::new(move || File::open(&wal)?.sync_data()))
    }

    fn view(&self) -> io::Result<quorate::AnyView> {
        Ok(Box::new(self.begin_read()?))
    }
}

/// The database file, which does not change while the reader is open.
struct Frozen {
    file: PathBuf,
    _reader: Connection,
}

impl Snapshot for Frozen {
    fn files(&mut self) -> io::Result<Vec<SnapshotFile>> {
        Ok(vec![SnapshotFile::new("database", File::open(&self.file)?)])
    }
}

type Response = (StatusCode, Bytes);

fn respond(outcome: Result<Bytes, Failure>) -> Response {
    match outcome {
        Ok(reply) if reply[0] == SUCCESS => (StatusCode::OK, reply.slice(1..)),
        Ok(reply) => (StatusCode::BAD_REQUEST, reply.slice(1..)),
        Err(failure) => (StatusCode::SERVICE_UNAVAILABLE, format!("{failure}\n").into()),
    }
}

async fn execute(State(replica): State<Handle>, sql: Bytes) -> Response {
    respond(replica.propose(&sql).await)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let usage = "usage: sqlite CONFIGURATION HOST:PORT";
    let (file, address) = arguments.next().zip(arguments.next()).ok_or(usage)?;

    let database = Database::open(Path::new(&file).with_extension("db"))?;
    let wal = database.file.with_extension("db-wal");
    let replica = Builder::from_file(file)?.start(Durable::new(database))?;

    let service = Router::new()
        .route("/execute", post(execute))
        .route("/query", post(|State(replica), sql| sqlite_reads::query(replica, wal, sql)))
        .with_state(replica.handle());
    let listener = tokio::net::TcpListener::bind(address).await?;
    tokio::select! {
        served = axum::serve(listener, service) => served?,
        stopped = tokio::signal::ctrl_c() => stopped?,
    }
    replica.shutdown().await;
    Ok(())
}
