//! Tests the status page at the HTTP level. `tests/system/status-page` tests it in a browser.

use crate::process_monitoring::{get, get_with_head, names, send_get, start_with_endpoints};
use std::collections::BTreeMap;

/// The page and every file that it loads, directly or through an import, by path.
fn files(endpoint: &str) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    let mut pending = vec!["/".to_owned()];
    while let Some(path) = pending.pop() {
        let (head, text) = get_with_head(endpoint, &path);
        let content_type = match path.rsplit('.').next() {
            Some("js") => "text/javascript",
            Some("css") => "text/css",
            Some("svg") => "image/svg+xml",
            _ => "text/html",
        };
        for expected in [
            "HTTP/1.1 200 ",
            &format!("Content-Type: {content_type};"),
            "Content-Security-Policy: default-src 'none';",
            "X-Content-Type-Options: nosniff",
        ] {
            assert!(head.contains(expected), "{path} lacks {expected:?}: {head}");
        }

        let quoted = text.split(['"', '\'']);
        let links = quoted.filter_map(|it| it.strip_prefix("page/").or(it.strip_prefix("./")));
        let links = links.map(|name| format!("/page/{name}"));
        pending.extend(links.filter(|path| !files.contains_key(path)));
        files.insert(path, text);
    }
    files
}

#[test]
fn the_page_is_static_and_reads_only_metrics_that_exist() {
    let (cluster, endpoints) = start_with_endpoints("page-files");
    let served = files(&endpoints[0]);
    assert_eq!(served, files(&endpoints[1]), "the files contain nothing about a replica");
    assert_eq!(get(&endpoints[0], "/page/mod.rs").0, 404);

    let metrics = get(&endpoints[0], "/metrics").1;
    let mut used = names(&served["/page/metrics.js"]);
    used.retain(|name| !name.starts_with("quorate_shard"));
    let unknown: Vec<_> = used.difference(&names(&metrics)).copied().collect();
    assert!(used.len() > 10 && unknown.is_empty(), "the page uses unknown metrics: {unknown:?}");

    for sample in [
        "quorate_replica_id 1\n",
        "quorate_cluster_info{cluster_id=",
        &format!("{{member=\"3\",kind=\"voter\",address=\"{}\"}} 1\n", cluster.address(3)),
        "quorate_peer_link_info{peer=\"2\",transport=\"tcp\",fallback_reason=\"\"} 1\n",
    ] {
        assert!(metrics.contains(sample), "no {sample} in {metrics}");
    }
}

#[test]
fn readiness_checks_of_many_open_pages_do_not_delay_other_requests() {
    let (mut cluster, endpoints) = start_with_endpoints("page-checks");
    let endpoint = &endpoints[usize::from(cluster.leader()) - 1];
    let follower = cluster.follower(&[]);
    cluster.pause(follower);
    // From now on each of these checks waits for the paused follower until it times out.
    cluster.wait("a refusal", || (get(endpoint, "/ready/cluster").0 == 503).then_some(()));

    let checks: Vec<_> = (0..40).map(|_| send_get(endpoint, "/ready/cluster?page")).collect();
    assert_eq!(get(endpoint, "/metrics").0, 200);
    let answered = checks.iter().filter(|check| {
        check.set_nonblocking(true).unwrap();
        check.peek(&mut [0]).is_ok()
    });
    let answered = answered.count();
    assert!(answered < 20, "the request waited for {answered} checks");
}

#[test]
fn remedy_names_the_host() {
    let (mut cluster, endpoints) = start_with_endpoints("page-remedy");
    let endpoint = &endpoints[usize::from(cluster.leader()) - 1];
    let follower = cluster.follower(&[]);
    cluster.kill(follower);
    let parts = [format!("start replica {follower}"), format!("at {}", cluster.address(follower))];
    cluster.wait("the remedy", || {
        let reason = get(endpoint, "/ready/cluster").1;
        parts.iter().all(|part| reason.contains(part)).then_some(())
    });
}
