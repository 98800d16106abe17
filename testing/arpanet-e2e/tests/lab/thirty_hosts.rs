//! Thirty hosts: measures how long they take to join and the memory of their agents, and checks that all resolve all services.
//! Run it with `just lab-30`.

use std::time::Instant;

use crate::observation::query_dns;
use crate::test_lab::{BINARY, SEED, TestLab};
use crate::waiting::wait_for;

const HOSTS: u8 = 30;

#[test]
#[ignore = "needs an idle machine for a minute: just lab-30"]
fn all_hosts_resolve_the_services_of_all_hosts() {
    let lab = TestLab::start(HOSTS);
    let started = Instant::now();
    let mut joins = Vec::new();
    for number in 1..=HOSTS {
        let started = Instant::now();
        let line = match number {
            1 => "boot 0.1 Apples".to_owned(),
            _ => format!("server 0.{number} Apples 0.1 {SEED}"),
        };
        lab.arpanet2(&format!("node{number}"), &line);
        joins.push(started.elapsed());
    }
    eprintln!(
        "{HOSTS} nodes started one after the other in {:.1?}; first join {:.2?}, last join {:.2?}",
        started.elapsed(),
        joins[1],
        joins[joins.len() - 1]
    );
    for number in 1..=HOSTS {
        let [host, name, service] = ["node", "w", "s"].map(|prefix| format!("{prefix}{number}"));
        lab.run_hello(&host, &name, &service);
    }
    let names: Vec<String> = (1..=HOSTS).map(|number| format!("s{number}")).collect();
    let started = Instant::now();
    for number in 1..=HOSTS {
        let (host, node) = (format!("node{number}"), format!("0.{number}"));
        let answers = || query_dns(&lab, &host, &node, names.clone());
        wait_for(&host, answers, |answers| {
            answers
                .as_ref()
                .is_ok_and(|answers| answers.values().all(|ips| ips.len() == 1))
        });
        let nodes = lab.status(&host)["nodes"].as_array().unwrap().clone();
        assert_eq!(nodes.len(), usize::from(HOSTS), "{host}");
        assert!(nodes.iter().all(|node| node["state"] == "alive"), "{host}");
    }
    eprintln!(
        "all hosts resolve all services after {:.1?}",
        started.elapsed()
    );
    for (client, server) in [(1, HOSTS), (HOSTS, 1)] {
        let fetch = format!("exec w{client} -- {BINARY} fetch http://s{server}.service.consul/");
        let page = lab.arpanet2(&format!("node{client}"), &fetch);
        assert_eq!(page, format!("hello from w{server}"));
    }
    let resident_kib = |number: u8| -> u64 {
        let script = "grep VmRSS: /proc/$(cat /run/arpanet2/agent.lock)/status";
        let line = lab.shell(&format!("node{number}"), script);
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let mut memory: Vec<u64> = (1..=HOSTS).map(resident_kib).collect();
    memory.sort_unstable();
    let (median, maximum) = (memory[memory.len() / 2], memory[memory.len() - 1]);
    eprintln!("memory of an agent: median {median} KiB, maximum {maximum} KiB");
}
