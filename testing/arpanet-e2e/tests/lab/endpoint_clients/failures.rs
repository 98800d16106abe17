//! The application while agents and hosts fail.

use std::collections::BTreeSet;
use std::thread;

use super::project::lines;
use super::shop::{Shop, UP, URL};
use super::{HOSTS, wait_for_all_engines};
use crate::test_lab::assert_contains;
use crate::waiting::{TIMEOUT, check_for, wait_for, wait_for_eq, wait_for_within};

const UP_WITHOUT_BUILD: &str = "docker compose up -d --scale web=6";

test_each_compose!(up_repairs_the_application);

fn up_repairs_the_application(shop: &Shop) {
    completes_after_a_restart_of_the_agent(shop);
    replaces_the_containers_of_a_dead_host(shop);
    waits_for_the_host_with_the_volume(shop);
    shop.remove("node2");
}

fn completes_after_a_restart_of_the_agent(shop: &Shop) {
    thread::scope(|threads| {
        let up = threads.spawn(|| shop.try_run("node1", UP));
        // Compose creates all containers before it starts the database and waits for its health check.
        let web = || shop.lab.docker("node1", "ps -aq --filter name=shop-web");
        wait_for_within(
            "a web container",
            TIMEOUT * 4,
            || (web(), up.is_finished()),
            |(ids, is_finished)| !ids.is_empty() || *is_finished,
        );
        shop.lab.kill_agent("node1");
        shop.lab.arpanet2("node1", "start");
        let output = up.join().unwrap();
        assert!(!output.is_success(), "up was not interrupted: {output:?}");
        assert_contains(&output.err, &["Creating"]);
    });
    wait_for_all_engines(&shop.lab);
    shop.run("node1", UP);
    let web = shop.expect_even_spread();
    let names = shop.run("node1", "docker ps -a --format {{.Names}}");
    assert_eq!(names.lines().count(), 9, "{names}");
    shop.order("node2", "apples");
    shop.expect_pages(URL, &web, "hello", "apples");
}

/// Kills a host, and waits until another one lists its containers as lost.
#[track_caller]
fn kill_host(shop: &Shop, host: &str, entry: &str) {
    let containers = lines(&shop.lab.docker(host, "ps -q"));
    shop.lab.power_off(host);
    let suffix = format!(" Lost on {host}");
    wait_for_eq(containers, || {
        let list = shop.run(entry, "docker ps -a --format '{{.ID}} {{.Status}}'");
        let lost = list.lines().filter_map(|line| line.strip_suffix(&suffix));
        lost.map(str::to_owned).collect::<BTreeSet<_>>()
    });
}

fn replaces_the_containers_of_a_dead_host(shop: &Shop) {
    let survivors = || &shop.containers_on("node1", "web") | &shop.containers_on("node2", "web");
    let before = survivors();
    kill_host(shop, "node3", "node1");
    check_for(TIMEOUT / 30, || {
        assert_eq!(survivors(), before, "rescheduled without a command")
    });

    shop.run("node1", UP_WITHOUT_BUILD);
    let web = survivors();
    assert!(
        web.len() == 6 && web.is_superset(&before),
        "{web:?} after {before:?}"
    );
    shop.expect_pages(URL, &web, "hello", "apples");

    // The restart policy makes the engine start the old containers again.
    let resolve = "docker exec shop-proxy-1 nslookup -type=a web.";
    let addresses = || lines(&shop.run("node1", resolve));
    let before = addresses();
    thread::scope(|threads| {
        let returned = threads.spawn(|| {
            shop.lab.reboot("node3");
            wait_for_eq("", || shop.lab.docker("node3", "ps -a --format {{.Names}}"));
        });
        while !returned.is_finished() {
            assert_eq!(addresses(), before, "a replaced container serves again");
        }
    });
    wait_for_all_engines(&shop.lab);
    assert_eq!(shop.run("node3", "docker ps -aq").lines().count(), 9);
    shop.expect_pages(URL, &web, "hello", "apples");
}

fn waits_for_the_host_with_the_volume(shop: &Shop) {
    let database = shop.containers_on("node1", "db");
    assert_eq!(database.len(), 1);
    // The lab has no registry from which Compose could pull them.
    for image in ["nginx", "redis", "postgres"] {
        shop.lab.arpanet2("node1", &format!("push {image}"));
    }
    kill_host(shop, "node1", "node2");
    for host in ["node2", "node3"] {
        let output = shop.try_run(host, UP_WITHOUT_BUILD);
        assert_eq!(output.code, Some(1), "{output:?}");
        assert_contains(&output.err, &["shop_data", "node1", "hint: "]);
    }
    shop.run("node2", &format!("{UP_WITHOUT_BUILD} --no-deps web"));
    let running = ["node2", "node3"].map(|host| shop.containers_on(host, "web").len());
    assert_eq!(running.iter().sum::<usize>(), 6);
    assert_contains(
        &shop.run("node2", "docker compose logs 2>&1"),
        &["listening on", "unreachable"],
    );
    for host in ["node2", "node3"] {
        assert_eq!(shop.volumes_on(host), "", "{host}");
        assert_eq!(shop.lab.docker(host, "ps -aq --filter name=shop-db"), "");
    }

    shop.lab.reboot("node1");
    wait_for_all_engines(&shop.lab);
    shop.run("node1", UP_WITHOUT_BUILD);
    wait_for(
        "the same database",
        || shop.containers("db"),
        |now| *now == database,
    );
    assert_eq!(
        HOSTS.map(|host| shop.volumes_on(host)),
        ["shop_data", "", ""]
    );
    let web = shop.containers("web");
    assert_eq!(web.len(), 6, "{web:?}");
    shop.expect_pages(URL, &web, "hello", "apples");
}
