//! The read-only status page: static files that are embedded in the binary.
//!
//! The page has no API of its own. Its script polls `/metrics` and `/ready/cluster`, so it cannot
//! reveal anything that they do not. It shows the cluster as this replica sees it, so that it
//! still works when the others cannot be reached.
//!
//! `tests/system/status-page` tests it in a browser, and takes the screenshot for the docs.

/// Allows only the page's own files and requests to its own replica.
///
/// Error messages can contain text from peers and clients. Requiring Trusted Types makes the
/// browser reject `innerHTML` and similar sinks, so a script can insert such text only as text.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// One of the page's files.
pub(super) struct File {
    pub(super) content_type: &'static str,
    pub(super) text: &'static str,
}

/// The file at the URL path `path`, if there is one.
pub(super) fn file(path: &str) -> Option<File> {
    const SCRIPT: &str = "text/javascript";
    let (content_type, text) = match path {
        "/" => ("text/html", include_str!("index.html")),
        "/page/style.css" => ("text/css", include_str!("style.css")),
        "/page/icon.svg" => ("image/svg+xml", include_str!("icon.svg")),
        "/page/main.js" => (SCRIPT, include_str!("main.js")),
        "/page/metrics.js" => (SCRIPT, include_str!("metrics.js")),
        "/page/view.js" => (SCRIPT, include_str!("view.js")),
        "/page/chart.js" => (SCRIPT, include_str!("chart.js")),
        "/page/dom.js" => (SCRIPT, include_str!("dom.js")),
        _ => return None,
    };
    Some(File { content_type, text })
}
