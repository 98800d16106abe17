//! The requests that the proxies of several nodes have served: their search, their counts, their limits and their end.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::{
    ActivityQuery, HttpRequest, RemovalRequest, RequestEvent, RequestSearch,
};
use arpanet_core::{ErrorKind, Result};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, from_value, json};

use crate::cluster::{SimulatedCluster, wait};
use crate::rollbacks::PREVIOUS;
use crate::urls::{URL, customer, start, web};

const SHOP: &str = "shop/web";
const ACME: &str = "acme/web";

/// Starts a project of Compose, and one of a customer.
async fn with_projects() -> SimulatedCluster {
    let cluster = start().await;
    cluster.docker(1).up(&[web(URL)]).await.unwrap();
    apply_acme(&cluster).await;
    cluster
}

async fn apply_acme(cluster: &SimulatedCluster) {
    let spec = customer("acme", "https://acme.example.com");
    cluster.apply(0, &spec).await.unwrap();
    wait(5).await;
}

fn request(cluster: &SimulatedCluster, host: usize, service: &str, path: &str) -> HttpRequest {
    let (time, node) = (SystemTime::now(), cluster.hosts[host].address);
    let mut request = HttpRequest::new(time, node, service.to_owned(), URL.to_owned());
    (request.path, request.duration_ms) = (path.to_owned(), 20.0);
    request.status = if path.contains('!') { 500 } else { 200 };
    request
}

async fn store(cluster: &SimulatedCluster, host: usize, batch: &[HttpRequest]) {
    let endpoint = cluster.endpoint(host);
    endpoint.store_requests(batch.to_vec()).await.unwrap();
}

/// A path with an exclamation mark fails.
async fn serve(cluster: &SimulatedCluster, host: usize, service: &str, path: &str) {
    store(cluster, host, &[request(cluster, host, service, path)]).await;
}

fn describe(event: RequestEvent) -> String {
    match event {
        RequestEvent::Request(request) => request.path,
        RequestEvent::Gap(gap) => format!("[{gap}]"),
    }
}

async fn search(cluster: &SimulatedCluster, name: &str, search: Value) -> Result<String> {
    let (api, search) = (
        cluster.endpoint(0).deployments(),
        from_value(search).unwrap(),
    );
    let events = api.search_requests(name, &search).await?.map_ok(describe);
    Ok(events.try_collect::<Vec<_>>().await?.join(" "))
}

async fn all(cluster: &SimulatedCluster, name: &str) -> String {
    search(cluster, name, json!({})).await.unwrap()
}

/// Returns the requests and the errors of a project's only service in the last hour, and the number of gaps.
async fn counts(cluster: &SimulatedCluster, project: &str) -> (u64, u64, usize) {
    let query = from_value(json!({"project": project, "minutes": true})).unwrap();
    let activity = cluster
        .endpoint(0)
        .deployments()
        .activity(&query)
        .await
        .unwrap();
    let minutes = &activity.services[0].minutes;
    assert_eq!((activity.services.len(), minutes.len()), (1, 60));
    let requests = minutes.iter().map(|minute| minute.requests).sum();
    let errors = minutes.iter().map(|minute| minute.server_errors).sum();
    (requests, errors, activity.gaps.len())
}

fn files(cluster: &SimulatedCluster, host: usize, service: &str) -> Vec<PathBuf> {
    let directory = format!("requests/{}", service.replace('/', "%2F"));
    let entries = fs::read_dir(cluster.hosts[host].state_dir.path().join(directory));
    Vec::from_iter(
        entries
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path()),
    )
}

async fn restart(cluster: &SimulatedCluster, host: usize) {
    cluster.stop_endpoint(host).await;
    cluster.start_endpoint(host).await;
    wait(10).await;
}

#[tokio::test(start_paused = true)]
async fn a_search_merges_and_filters_the_requests_of_all_nodes() {
    let cluster = with_projects().await;
    serve(&cluster, 2, SHOP, "/a").await;
    serve(&cluster, 0, SHOP, "/b!").await;
    let middle = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
    serve(&cluster, 1, ACME, "/other!").await;
    serve(&cluster, 2, SHOP, "/c!").await;
    serve(&cluster, 1, SHOP, "/d").await;
    for (options, expected) in [
        (json!({}), "/a /b! /c! /d"),
        (json!({"status": "5xx"}), "/b! /c!"),
        (json!({"status": "5xx", "tail": 1}), "/c!"),
        (json!({"tail": 3}), "/b! /c! /d"),
        (json!({"tail": 0}), ""),
        (json!({"since": middle}), "/c! /d"),
        (json!({"until": middle}), "/a /b!"),
        (json!({"grep": "[ac].? .00"}), "/a /c!"),
        (json!({"node": "0.3"}), "/a /c!"),
    ] {
        for name in [SHOP, "shop"] {
            let found = search(&cluster, name, options.clone()).await.unwrap();
            assert_eq!(found, expected, "{options}");
        }
    }
    for (name, options, kind) in [
        ("sho", json!({}), ErrorKind::NotFound),
        ("shop/db", json!({}), ErrorKind::NotFound),
        ("shop/", json!({}), ErrorKind::InvalidInput),
        ("", json!({}), ErrorKind::InvalidInput),
        (SHOP, json!({"node": "0.9"}), ErrorKind::NotFound),
        (SHOP, json!({"grep": "("}), ErrorKind::InvalidInput),
        (SHOP, json!({"tail": 10_001}), ErrorKind::InvalidInput),
    ] {
        let error = search(&cluster, name, options).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{name}: {error}");
    }
    assert_eq!(counts(&cluster, "shop").await, (4, 2, 0));
    let mut query = ActivityQuery::default();
    query.usage = true;
    let activity = cluster
        .endpoint(2)
        .deployments()
        .activity(&query)
        .await
        .unwrap();
    let [acme, proxy, shop] = &activity.services[..] else {
        panic!("{activity:?}");
    };
    assert_eq!(shop.memory_bytes, Some(2 * acme.memory_bytes.unwrap()));
    assert!(proxy.last_minute.is_none() && shop.last_minute.is_some());

    cluster.cut(2).await;
    let expected = "[the requests on node-0-3 are missing, because it is down] /b! /d";
    assert_eq!(all(&cluster, SHOP).await, expected);
    assert_eq!(counts(&cluster, "shop").await, (2, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_restart_loses_and_repeats_no_request() {
    let cluster = with_projects().await;
    let paths = Vec::from_iter((0..1500).map(|number| format!("/{number}")));
    let requests = Vec::from_iter(paths.iter().map(|path| request(&cluster, 1, SHOP, path)));
    for batch in requests[..1200].chunks(300) {
        store(&cluster, 1, batch).await;
    }
    let mut following = RequestSearch::default();
    (following.follow, following.tail) = (true, Some(1));
    let api = cluster.endpoint(0).deployments();
    let mut events = api.search_requests(SHOP, &following).await.unwrap();
    assert_eq!(describe(events.next().await.unwrap().unwrap()), "/1199");

    // The agent has ended before it could discard the last batch, and a power cut has torn a further one.
    let file = files(&cluster, 1, SHOP).remove(0);
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, [&bytes[..], &bytes[..50]].concat()).unwrap();
    restart(&cluster, 1).await;
    store(&cluster, 1, &requests[900..]).await;
    let found = all(&cluster, SHOP).await;
    let (before, rest) = found.split_once(" [").unwrap();
    let (gap, after) = rest.split_once("] ").unwrap();
    assert!(gap.contains("on node-0-2 is damaged"), "{gap}");
    assert_eq!(format!("{before} {after}"), paths.join(" "));
    assert_eq!(counts(&cluster, "shop").await, (1500, 0, 0));
    let totals = cluster.endpoint(1).request_totals().await.unwrap();
    assert_eq!(totals[SHOP].by_class, [0, 300, 0, 0, 0]);

    wait(5).await;
    cluster.docker(1).down(&[]).await.unwrap();
    let mut followed: Vec<_> = events.map_ok(describe).try_collect().await.unwrap();
    followed.retain(|text| text.starts_with('/'));
    assert_eq!(followed, paths[1200..]);
}

#[tokio::test(start_paused = true)]
async fn requests_end_with_their_project_also_on_a_node_that_was_down() {
    let mut cluster = with_projects().await;
    let late = request(&cluster, 0, ACME, "/late");
    for host in 0..3 {
        serve(&cluster, host, ACME, "/private").await;
    }
    serve(&cluster, 1, SHOP, "/shop").await;
    cluster.power_off(2).await;
    let api = cluster.endpoint(0).deployments();
    api.remove_project("acme", RemovalRequest::default())
        .await
        .unwrap();
    wait(70).await;
    assert_eq!(
        [0, 1, 2].map(|host| files(&cluster, host, ACME).len()),
        [0, 0, 1]
    );

    apply_acme(&cluster).await;
    cluster.power_on(2).await;
    wait(10).await;
    store(&cluster, 0, &[late]).await;
    serve(&cluster, 2, ACME, "/new").await;
    assert_eq!(all(&cluster, "acme").await, "/new");
    assert_eq!(counts(&cluster, "acme").await, (1, 0, 0));

    assert_eq!(all(&cluster, SHOP).await, "/shop");
    cluster.docker(1).down(&[]).await.unwrap();
    cluster.docker(1).up(&[web(URL)]).await.unwrap();
    wait(5).await;
    assert_eq!(all(&cluster, SHOP).await, "");
    assert!(files(&cluster, 1, SHOP).is_empty());
}

#[tokio::test(start_paused = true)]
async fn requests_outlast_a_rollback_of_their_service_but_not_a_project_without_a_trace() {
    let cluster = with_projects().await;
    let mut added = customer("acme", "https://api.example.com");
    added.name = "acme/api".to_owned();
    cluster.apply(0, &added).await.unwrap();
    for service in ["acme/api", "failed/web"] {
        serve(&cluster, 1, service, "/kept").await;
        assert_eq!(files(&cluster, 1, service).len(), 1);
    }
    let api = cluster.endpoint(0).deployments();
    let rollback = api.rollback_project("acme", &PREVIOUS.to(1)).await;
    rollback.unwrap().finished().await.unwrap();
    wait(120).await;
    let listed = api.list().await.unwrap();
    assert!(listed.iter().all(|service| service.name != "acme/api"));
    assert_eq!(all(&cluster, "acme").await, "/kept");
    assert!(files(&cluster, 1, "failed/web").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_noisy_project_loses_only_its_own_requests() {
    const LIMIT: u64 = 64 << 10;
    let mut cluster = with_projects().await;
    cluster.hosts[1].kept_logs = Some((Duration::from_hours(1), 4 * LIMIT));
    restart(&cluster, 1).await;
    serve(&cluster, 1, SHOP, "/quiet").await;
    for _ in 0..50 {
        let noise = (0..200).map(|_| format!("{:x}", rand::random::<u128>()));
        let batch = Vec::from_iter(noise.map(|path| request(&cluster, 1, ACME, &path)));
        store(&cluster, 1, &batch).await;
        let sizes = files(&cluster, 1, ACME).into_iter();
        assert!(
            sizes
                .map(|file| file.metadata().unwrap().len())
                .sum::<u64>()
                <= LIMIT
        );
    }
    assert_eq!(counts(&cluster, "acme").await.0, 10_000);
    restart(&cluster, 1).await;
    assert_eq!(all(&cluster, SHOP).await, "/quiet");
    let found = all(&cluster, ACME).await;
    assert!(found.starts_with("[node-0-2 lacks requests of acme/web up to "));
    serve(&cluster, 1, ACME, "/last").await;
    assert_eq!(
        search(&cluster, ACME, json!({"tail": 1})).await.unwrap(),
        "/last"
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_and_a_damaged_file_fail_a_search_and_an_overflow_warns() {
    let cluster = with_projects().await;
    fs::write(cluster.hosts[0].state_dir.path().join("requests"), "").unwrap();
    for host in 0..3 {
        serve(&cluster, host, SHOP, "/").await;
    }
    let file = files(&cluster, 1, SHOP).remove(0);
    let mut bytes = fs::read(&file).unwrap();
    bytes[40] ^= 1;
    fs::write(file, bytes).unwrap();
    let endpoint = cluster.endpoint(2);
    endpoint
        .note_dropped_requests(SystemTime::now())
        .await
        .unwrap();
    let events = endpoint
        .deployments()
        .search_requests(SHOP, &RequestSearch::default())
        .await;
    let summarize = |event| match event {
        RequestEvent::Request(request) => request.node.to_string(),
        RequestEvent::Gap(gap) => format!("{} {}", gap.node, gap.is_expected),
    };
    let found: Vec<_> = events
        .unwrap()
        .map_ok(summarize)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(found, ["0.1 false", "0.3 true", "0.2 false", "0.3"]);
}

#[tokio::test(start_paused = true)]
async fn a_url_fails_by_the_responses_of_all_proxies() {
    let cluster = start().await;
    let serve_minute = async |host, path, count: u64| {
        let batch = (0..8 * count).map(|number| {
            let mut request = request(&cluster, host, SHOP, path);
            request.time -= Duration::from_secs(number % 8 * 10);
            request
        });
        store(&cluster, host, &Vec::from_iter(batch)).await;
    };
    let failing = async |host| Vec::from_iter(cluster.endpoint(host).failing_urls().await.unwrap());
    serve_minute(1, "/!", 1).await;
    restart(&cluster, 1).await;
    assert_eq!([failing(0).await, failing(1).await], [vec![], vec![URL]]);
    serve_minute(0, "/", 9).await;
    assert!(failing(1).await.is_empty());
}
