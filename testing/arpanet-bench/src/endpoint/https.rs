//! Compares the cluster's proxy with the same Caddy as an ordinary service, whose Caddyfile a user has written.
//!
//! Both have a replica on each host, forward to the same three containers, and log each request. The client is on the first host.

use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use serde_json::json;

use super::{Row, agent_memory, run_client, with_memory_growth};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{LabHosts, retry, time};
use crate::report::median;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fixtures/https");
const DIRECTORY: &str = "/run/https";
const DOMAINS: usize = 500;
const URLS_PER_SERVICE: usize = 100;
/// These redirects take 30 kB, which is near the limit of `arpanet.caddy`.
const REDIRECTS: usize = 900;
const OWN_PORT: u16 = 8443;
/// The speed of a shared machine drifts within seconds. Short samples that alternate expose both proxies to the same drift.
const SAMPLES_PER_ROUND: u16 = 4;
const TIMEOUT: Duration = Duration::from_secs(600);
/// This name sorts after all others, which is the worst case for both proxies.
const MEASURED: &str = "www.example.com";

pub(super) fn measure(hosts: &LabHosts, caddy: &Path, rounds: u16) -> Outcome<Vec<Row>> {
    let further = Vec::from_iter((1..DOMAINS).map(|number| format!("site{number}.example.com")));
    let new = Vec::from_iter((0..rounds).map(|number| format!("new{number}.example.com")));
    let large = (0..URLS_PER_SERVICE).map(|number| format!("large{number}.example.com"));
    let large = Vec::from_iter(large);
    prepare(hosts, caddy, &[&further[..], &new, &large].concat())?;

    let first_time = time(|| serve(hosts, "shop", 3, &[MEASURED.to_owned()]))?;
    let mut times = Vec::new();
    for name in new {
        times.push(time(|| serve(hosts, "new", 1, &[name]))?);
        run(hosts, "docker compose -f new.json down")?;
    }
    let mut rows = vec![
        Row::new("First URL, from `up` to a response, ms", &[first_time]),
        Row::new("Further URL, from `up` to a response, ms", &times),
    ];
    rows.extend(compare(
        hosts,
        &[],
        &[Client::Http1, Client::Http2],
        rounds,
    )?);
    // Memory that the further URLs have freed would hide a growth, so this comes first.
    rows.extend(measure_memory(hosts, &large)?);
    let groups = Vec::from_iter(further.chunks(URLS_PER_SERVICE).enumerate());
    let all_time = time(|| {
        (groups.iter())
            .try_for_each(|(index, names)| serve(hosts, &format!("many{index}"), 1, names))
    })?;
    let title = format!("{} further URLs with their certificates, ms", further.len());
    rows.push(Row::new(title, &[all_time]));
    rows.extend(compare(hosts, &further, &[Client::Http1], rounds)?);
    run(
        hosts,
        "for file in own many* shop; do docker compose -f ${file%.json}.json down; done",
    )?;
    Ok(rows)
}

fn run(hosts: &LabHosts, script: &str) -> Outcome<String> {
    run_client(hosts, &format!("cd {DIRECTORY}; {script}"))
}

/// Gives the cluster its images and an issuer, and lets all names lead to the first host.
fn prepare(hosts: &LabHosts, caddy: &Path, names: &[String]) -> Outcome<()> {
    let (ip, caddy, names) = (LabHosts::ip(1), caddy.display(), names.join(" "));
    // Pebble would reject 5% of the nonces. Three in a row fail an order, whose retry would add 10 s to some runs.
    let script = format!(
        "set -e; cp -r '{FIXTURE}' {DIRECTORY}; cd {DIRECTORY}; ./import-caddy '{caddy}'
        PEBBLE_WFE_NONCEREJECT=0 ./start-issuer {ip}
        printf '{ip} %s\n' {MEASURED} {names} >>/etc/hosts"
    );
    hosts.shell(1, &script)?;
    run(hosts, "docker compose build web")?;
    let issuer = format!("--issuer https://{ip}:14000/dir --issuer-root {DIRECTORY}/issuer.pem");
    hosts.arpanet2(1, &format!("https set {issuer}"))?;
    for image in ["caddy:2.11.2", "shop-web"] {
        hosts.arpanet2(1, &format!("push {image}"))?;
    }
    Ok(())
}

fn up(hosts: &LabHosts, project: &serde_json::Value) -> Outcome<()> {
    let file = format!("{}.json", project["name"].as_str().unwrap_or_default());
    let start = format!("docker compose -f {file} up -d --force-recreate");
    run(
        hosts,
        &format!("cat >{file} <<'END'\n{project}\nEND\n{start}"),
    )
    .map(drop)
}

/// Starts a project, and returns when each of its names responds with a valid certificate.
fn serve(hosts: &LabHosts, project: &str, replicas: u8, names: &[String]) -> Outcome<()> {
    let urls = names.iter().map(|name| format!("https://{name}")).join(" ");
    let web = json!({"image": "shop-web", "scale": replicas, "labels": {"arpanet.url": urls}});
    up(hosts, &json!({"name": project, "services": {"web": web}}))?;
    wait_for_responses(hosts, &urls)
}

fn wait_for_responses(hosts: &LabHosts, urls: &str) -> Outcome<()> {
    let fetch = format!("curl -fsS --fail-early --cacert root.pem {urls} || ! sleep 0.1");
    retry(TIMEOUT, || run(hosts, &fetch)).map(drop)
}

/// Measures how much the agents grow for a service at the limits of URLs and directives, and how much of that they keep.
fn measure_memory(hosts: &LabHosts, names: &[String]) -> Outcome<[Row; 2]> {
    let resident = || -> Outcome<Vec<f64>> {
        let of_host = |host| agent_memory(hosts, host, "VmRSS");
        hosts.numbers().map(of_host).collect()
    };
    let urls = names.iter().map(|name| format!("https://{name}")).join(" ");
    let redirect = |number| format!("redir /old/page-{number} /new/{number} 301\n");
    let directives = String::from_iter((0..REDIRECTS).map(redirect));
    let labels = json!({"arpanet.url": urls, "arpanet.caddy": directives});
    let web = json!({"image": "shop-web", "labels": labels});
    // Port 80 needs no certificate. It redirects the names that a node's proxy has, and gives 404 for all others.
    let wait_for_status = |status: u16| {
        hosts.numbers().try_for_each(|host| {
            let (ip, name) = (LabHosts::ip(host), &names[0]);
            let fetch = format!("curl -so /dev/null -w '%{{http_code}}' -H 'Host: {name}' {ip}");
            let check = format!("sleep 0.1; test $({fetch}) = {status}");
            retry(TIMEOUT, || run(hosts, &check)).map(drop)
        })
    };

    let before = resident()?;
    let ((), peak) = with_memory_growth(hosts, || {
        up(hosts, &json!({"name": "large", "services": {"web": web}}))?;
        wait_for_responses(hosts, &urls)?;
        wait_for_status(308)?;
        let fetch = format!(
            "curl -so /dev/null -w '%{{http_code}}' --cacert root.pem https://{}/old/page-1",
            names[0]
        );
        run(hosts, &format!("test $({fetch}) = 301"))?;
        run(hosts, "docker compose -f large.json down")?;
        wait_for_status(404)
    })?;
    let growths = resident()?
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - before);
    let title = format!(
        "Peak growth of an agent for {} URLs with {} kB of directives, MB",
        names.len(),
        directives.len() / 1000
    );
    Ok([
        Row::new(title, &[peak]),
        Row::new(
            "The same growth after `down`, MB",
            &[growths.fold(0.0, f64::max)],
        ),
    ])
}

/// Starts the user's Caddy with [`MEASURED`] and further names, and measures both proxies with each client.
fn compare(
    hosts: &LabHosts,
    further: &[String],
    clients: &[Client],
    rounds: u16,
) -> Outcome<Vec<Row>> {
    let names = further.iter().map(String::as_str).chain([MEASURED]);
    let sites = names.map(|name| format!("{name} {{\n log\n reverse_proxy web:8000\n}}\n"));
    // One file for all sites is the cheapest log that a Caddyfile can have without filters.
    let log = "log requests {\n include http.log.access\n output file /dev/shm/access.log {\n roll_size 4MiB\n roll_keep 8\n roll_uncompressed\n}\n}";
    let caddyfile = format!("{{\n local_certs\n {log}\n}}\n{}", String::from_iter(sites));
    let labels =
        json!({"arpanet.ingress": format!("{OWN_PORT}:443"), "arpanet.ingress.prefer": "local"});
    let configs = json!([{"source": "sites", "target": "/etc/caddy/Caddyfile"}]);
    let own = json!({
        "name": "own",
        "services": {"proxy": {"image": "caddy:2.11.2", "scale": 3, "labels": labels, "configs": configs}},
        "networks": {"default": {"name": "shop_default", "external": true}},
        "configs": {"sites": {"content": caddyfile}},
    });
    up(hosts, &own)?;
    // Each replica creates its own certificates.
    let count = further.len() + 1;
    let logged = "docker compose -f own.json logs | grep -c 'certificate obtained'";
    let is_ready = format!("sleep 1; test $({logged}) -ge {}", 3 * count);
    retry(TIMEOUT, || run(hosts, &is_ready))?;

    let mut rows = Vec::new();
    for client in clients {
        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..rounds.saturating_mul(SAMPLES_PER_ROUND) {
            for (samples, port) in samples.iter_mut().zip([443, OWN_PORT]) {
                samples.push(client.requests_per_second(hosts, port)?);
            }
        }
        let title = format!(
            "Requests per second by {}, domains: {count}",
            client.protocol()
        );
        rows.push(Row::new(title, &samples[0]).compared_with("own Caddyfile", median(&samples[1])));
    }
    Ok(rows)
}

/// A load generator with 32 requests under way, for 3 s.
#[derive(Clone, Copy)]
enum Client {
    Http1,
    Http2,
}

impl Client {
    const fn protocol(self) -> &'static str {
        match self {
            Self::Http1 => "HTTP/1.1",
            Self::Http2 => "HTTP/2",
        }
    }

    fn requests_per_second(self, hosts: &LabHosts, port: u16) -> Outcome<f64> {
        let url = format!("https://{MEASURED}:{port}/");
        let (command, read_rate): (_, fn(&str) -> Option<&str>) = match self {
            Self::Http1 => (
                ["wrk", "-t1", "-c32", "-d3s", "--timeout=5s", &url],
                rate_of_wrk,
            ),
            Self::Http2 => (["h2load", "-t1", "-c8", "-m4", "-D3", &url], rate_of_h2load),
        };
        let report = hosts.run(1, &command)?;
        match read_rate(&report) {
            Some(rate) => Ok(rate.trim().parse()?),
            None => Err(Failure::new(format!("requests have failed: {report}"))),
        }
    }
}

/// Returns `None` if a request has failed.
fn rate_of_wrk(report: &str) -> Option<&str> {
    if report.contains("Non-2xx") || report.contains("Socket errors") {
        return None;
    }
    report
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:"))
}

/// Returns `None` if a request has failed.
fn rate_of_h2load(report: &str) -> Option<&str> {
    let signs_of_success = [
        "protocol: h2",
        " 0 failed, 0 errored",
        " 0 3xx, 0 4xx, 0 5xx",
    ];
    if !signs_of_success.iter().all(|text| report.contains(text)) {
        return None;
    }
    report.split_once(" req/s")?.0.rsplit(' ').next()
}
