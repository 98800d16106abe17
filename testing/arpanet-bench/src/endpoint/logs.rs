//! Compares a search in the kept logs of three nodes with `zstdgrep` on the same files, and a deploy that keeps long logs with one that keeps short ones.

use std::path::Path;
use std::time::Duration;

use super::{Row, run_client, with_memory_growth};
use crate::failure::{Failure, Outcome};
use crate::lab_hosts::{HOST_COUNT, LabHosts, retry, time};
use crate::report::median;

const VERSIONS: usize = 4;
/// The lines of each container. With 125 bytes each, all containers together write 1 GB.
const LINES: usize = 667_000;
const MARK: &str = "INV-4711";
const PARTS: &str = "/var/lib/arpanet2/logs/*.zst";

/// Each container writes lines like those of a web server, and one with the mark.
const FILE: &str = r#"
name: noisy
x-web: &web
  image: arpanet2-lab
  init: true
  restart: unless-stopped
  environment: {VERSION: "$VERSION"}
  command:
    - sh
    - -c
    - |
      awk -v lines=$LINES 'BEGIN { srand(); for (n = 1; n <= lines; n++) {
        printf "level=info request=%08x%08x client=192.0.2.%03d method=GET path=/invoices/%06d status=200 bytes=%05d duration=%03dms\n",
          rand() * 2e9, rand() * 2e9, rand() * 255, rand() * 1e6, rand() * 1e5, rand() * 1e3
        if (n == int(lines / 2)) print "level=error payment INV-4711 has failed"
      } }'; echo done; exec sleep 3600
services:
  web1: {<<: *web, labels: {arpanet.node: node1}}
  web2: {<<: *web, labels: {arpanet.node: node2}}
  web3: {<<: *web, labels: {arpanet.node: node3}}
"#;

/// Returns the milliseconds of a deploy. Then waits until its containers have written their lines, and the nodes have kept the earlier logs.
fn deploy(hosts: &LabHosts, version: usize, lines: usize) -> Outcome<f64> {
    let up = format!(
        "VERSION={version} LINES={lines} docker compose -f /run/client/noisy.yaml up -d 2>&1"
    );
    let duration = time(|| run_client(hosts, &up))?;
    let is_done = "for n in 1 2 3; do docker logs --tail 1 noisy-web$n-1 | grep -x done; done";
    retry(Duration::from_secs(600), || run_client(hosts, is_done))?;
    hosts.arpanet2(1, &format!("logs noisy --grep {MARK}"))?;
    Ok(duration)
}

/// Fails unless an output has the marked line of each container.
fn check(output: &str) -> Outcome<()> {
    match output.matches(MARK).count() {
        count if count == VERSIONS * usize::from(HOST_COUNT) => Ok(()),
        count => Err(Failure::new(format!("a search has found {count} lines"))),
    }
}

/// Runs `zstdgrep` on all hosts at once. Its exit code is ignored, because that is 1 if any file lacks a match.
fn search_files(hosts: &LabHosts, zstd: &Path) -> Outcome<String> {
    let script = &format!(
        "'{}' -h {MARK} {PARTS} || true",
        zstd.with_file_name("zstdgrep").display()
    );
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            hosts
                .numbers()
                .map(|host| scope.spawn(move || hosts.shell(host, script))),
        );
        let outputs = threads.into_iter().map(|thread| thread.join());
        outputs
            .map(|output| output.unwrap_or_else(|_| Err(Failure::new("a thread has failed"))))
            .collect()
    })
}

pub(super) fn measure(hosts: &LabHosts, zstd: &Path, rounds: u16) -> Outcome<Vec<Row>> {
    hosts.shell(1, &format!("cat >/run/client/noisy.yaml <<'END'{FILE}END"))?;
    // Each measured deploy starts containers with one line, so that it differs only in the logs that it removes.
    let (mut long, mut short) = (Vec::new(), Vec::new());
    for version in 0..VERSIONS {
        deploy(hosts, 3 * version, LINES)?;
        long.push(deploy(hosts, 3 * version + 1, 0)?);
        short.push(deploy(hosts, 3 * version + 2, 0)?);
    }
    // New agents have not yet grown by keeping or searching.
    for host in hosts.numbers() {
        hosts.shell(
            host,
            "kill -9 $(cat /run/arpanet2/agent.lock); flock /run/arpanet2/agent.lock true",
        )?;
        hosts.arpanet2(host, "start")?;
    }
    retry(Duration::from_secs(60), || {
        hosts.arpanet2(1, "status --check")
    })?;
    let (mut own, mut plain, mut memory) = (Vec::new(), Vec::new(), 0.0);
    for _ in 0..rounds {
        let search = || time(|| check(&hosts.arpanet2(1, &format!("logs noisy --grep {MARK}"))?));
        let (duration, growth) = with_memory_growth(hosts, search)?;
        own.push(duration);
        memory = f64::max(memory, growth);
        plain.push(time(|| check(&search_files(hosts, zstd)?))?);
    }
    let mut megabytes = 0.0;
    for host in hosts.numbers() {
        megabytes += hosts
            .shell(host, &format!("cat {PARTS} | wc -c"))?
            .parse::<f64>()?
            / 1e6;
    }
    Ok(vec![
        Row::new("Search in 1 GB, ms", &own).compared_with("`zstdgrep`", median(&plain)),
        Row::new("Its largest growth of an agent's memory, MB", &[memory]),
        Row::new("Size of the kept logs, MB", &[megabytes]),
        Row::new("Deploy that removes three logs of 83 MB, ms", &long)
            .compared_with("logs of one line", median(&short)),
    ])
}
