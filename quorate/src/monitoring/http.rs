//! The HTTP endpoint for monitoring.
//!
//! | path | reply to GET, HEAD or OPTIONS |
//! | --- | --- |
//! | `/` | the [status page](super::page) |
//! | `/metrics` | the metrics of the replica |
//! | `/healthz` | 200 as long as the process and the replica's thread are running |
//! | `/ready` | 200 if this replica serves, votes and is up to date, otherwise 503 and the reason |
//! | `/ready/cluster` | like `/ready`, but it must also be safe to stop one replica |

use super::page;
use crate::Failure;
use crate::sockets::{Duplex, Entrance, Limits, Listener, MONITORING_CONNECTIONS_MAX, Visitor};
use crate::status::Verdict;
use parking_lot::Mutex;
use quorate_replica::Served;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// Maximum number of connections that we are not answering yet. A new connection evicts the oldest.
const SILENT_MAX: usize = MONITORING_CONNECTIONS_MAX - ANSWERS_MAX;
/// Maximum number of requests that are answered at a time.
const ANSWERS_MAX: usize = 16;
/// How many of those may be readiness checks from status pages. A check can take seconds during an
/// outage, which is also when people open the page, and Kubernetes' probes must not wait for them.
const PAGE_CHECKS_MAX: usize = ANSWERS_MAX / 2;
/// Maximum length of a request.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Timeout for answering a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The version refers to the Prometheus text format.
const PLAIN_TEXT: &str = "text/plain; version=0.0.4";
/// After this long without a scrape, the next one waits for a new health check. Frequent scrapes
/// keep the checks running by themselves.
const SCRAPE_GAP_MAX: Duration = Duration::from_secs(7);

const OK: &str = "200 OK";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// State that all requests share.
#[derive(Debug)]
pub(super) struct Site {
    /// The replica or the host, once it has started.
    pub(super) replica: OnceLock<Served>,
    answers: Arc<Semaphore>,
    page_checks: Arc<Semaphore>,
    scraped_at: Mutex<Option<Instant>>,
}

impl Site {
    pub(super) fn new() -> Self {
        Self {
            replica: OnceLock::new(),
            answers: Arc::new(Semaphore::new(ANSWERS_MAX)),
            page_checks: Arc::new(Semaphore::new(PAGE_CHECKS_MAX)),
            scraped_at: Mutex::default(),
        }
    }
}

/// Answers requests until the runtime shuts down.
pub(super) async fn serve(listener: Listener, site: Arc<Site>) {
    let limits =
        Limits { connections_max: SILENT_MAX, pending_max: SILENT_MAX, has_login_timeout: true };
    let receive = |visitor: Visitor| receive(visitor.stream, Arc::clone(&site));
    Entrance::new(listener, limits).run(receive, |_, _| async {}).await;
}

/// Reads a request, and hands it to a separate task so that new connections can't evict it.
async fn receive(mut stream: Box<dyn Duplex>, site: Arc<Site>) {
    let mut request = Vec::new();
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        let read = stream.read_buf(&mut request).await;
        if !matches!(read, Ok(1..)) || request.len() > REQUEST_BYTES_MAX {
            return;
        }
    }

    let request = String::from_utf8_lossy(&request);
    let mut words = request.split_ascii_whitespace();
    let method = words.next().unwrap_or("");
    let target = words.next().unwrap_or("");
    let (path, query) = target.split_once('?').unwrap_or((target, ""));

    let mut permits = Vec::new();
    if query == "page" {
        permits.extend(Arc::clone(&site.page_checks).acquire_owned().await);
    }
    // The liveness probe bypasses the limit. Other requests may be stuck on a disk or a slow
    // client, and that must not get this replica restarted.
    if path != "/healthz" {
        permits.extend(Arc::clone(&site.answers).acquire_owned().await);
    }
    let (method, path) = (method.to_owned(), path.to_owned());
    tokio::spawn(async move {
        // The client may be gone.
        let _ = timeout(ANSWER_TIMEOUT, answer(stream, &method, &path, &site)).await;
        drop(permits);
    });
}

async fn answer(
    mut stream: Box<dyn Duplex>,
    method: &str,
    path: &str,
    site: &Site,
) -> io::Result<()> {
    // HAProxy's health checks use OPTIONS by default, so it needs the same status as GET.
    let is_allowed = matches!(method, "GET" | "HEAD" | "OPTIONS");
    let (content_type, (status, text)) = match page::file(path) {
        _ if !is_allowed => (PLAIN_TEXT, ("405 Method Not Allowed", "use GET\n".to_owned())),
        Some(file) => (file.content_type, (OK, file.text.to_owned())),
        None => (PLAIN_TEXT, reply(path, site).await),
    };

    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}; charset=utf-8\r\n\
         Content-Length: {}\r\nAllow: GET, HEAD, OPTIONS\r\nContent-Security-Policy: {}\r\n\
         X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n",
        text.len(),
        page::CONTENT_SECURITY_POLICY,
    );
    stream.write_all(head.as_bytes()).await?;
    if method != "HEAD" {
        stream.write_all(text.as_bytes()).await?;
    }
    stream.shutdown().await
}

async fn reply(path: &str, site: &Site) -> (&'static str, String) {
    match (path, site.replica.get()) {
        ("/metrics", Some(replica)) => metrics(replica.clone(), site).await,
        ("/healthz", Some(replica)) if replica.is_stopped() => (
            UNAVAILABLE,
            "the replica's thread has exited; check the log output and restart the replica\n"
                .into(),
        ),
        ("/healthz", _) => (OK, "running\n".into()),
        ("/ready", Some(replica)) => probe(replica.readiness(false).await, |it| it.ready),
        ("/ready/cluster", Some(replica)) => {
            probe(replica.readiness(true).await, |it| it.safe_to_stop)
        }
        ("/metrics" | "/ready" | "/ready/cluster", None) => {
            (UNAVAILABLE, "the replica is starting\n".into())
        }
        _ => ("404 Not Found", "use / (the status page), /metrics, /healthz or /ready\n".into()),
    }
}

async fn metrics(replica: Served, site: &Site) -> (&'static str, String) {
    if let Served::Replica(replica) = &replica
        && site.scraped_at.lock().is_none_or(|at| at.elapsed() >= SCRAPE_GAP_MAX)
    {
        drop(replica.health().await);
    }
    *site.scraped_at.lock() = Some(Instant::now());
    // This asks the file system and runs the application's code, and either may block.
    match tokio::task::spawn_blocking(move || replica.metrics()).await {
        Ok(text) => (OK, text),
        Err(_) => ("500 Internal Server Error", "collecting the metrics panicked\n".into()),
    }
}

fn probe(
    verdict: Result<Verdict, Failure>,
    passes: fn(&Verdict) -> bool,
) -> (&'static str, String) {
    let verdict = match verdict {
        Ok(verdict) => verdict,
        Err(failure) => return (UNAVAILABLE, format!("{failure}\n")),
    };
    let (status, first) =
        if passes(&verdict) { (OK, "ready") } else { (UNAVAILABLE, &*verdict.reason) };
    let warnings = verdict.degradations.iter().chain(&verdict.warnings);
    (status, warnings.fold(format!("{first}\n"), |text, it| text + "warning: " + it + "\n"))
}
