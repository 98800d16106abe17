//! The everyday commands of Compose, from all nodes.

use std::collections::BTreeSet;
use std::thread;

use super::HOSTS;
use super::project::lines;
use super::shop::{Shop, UP, URL};
use crate::test_lab::assert_contains;
use crate::waiting::wait_for;

/// In the containerd image store, each build otherwise gives the image a new id, and Compose then recreates its containers.
const WITHOUT_ATTESTATIONS: &str = "BUILDX_NO_DEFAULT_ATTESTATIONS=1";

test_each_compose!(runs_on_three_hosts);

fn runs_on_three_hosts(shop: &Shop) {
    shop.run("node1", &format!("{WITHOUT_ATTESTATIONS} {UP}"));
    let web = shop.expect_even_spread();
    shop.order("node3", "apples");
    shop.expect_pages(URL, &web, "hello", "apples");
    lists_all_containers_with_their_nodes(shop);
    networks_separate_the_services(shop);
    second_up_recreates_nothing(shop);
    changed_source_reaches_all_containers(shop, &web);
    runs_commands_and_copies_files(shop);
    follows_logs_and_restarts(shop);
    scales_down(shop);
    keeps_data_after_down(shop);
    shop.remove("node3");
}

fn lists_all_containers_with_their_nodes(shop: &Shop) {
    for entry in HOSTS {
        let list = shop.run(entry, "docker ps --format '{{.ID}} {{.Status}}'");
        assert_eq!(list.lines().count(), 9, "{list}");
        for host in HOSTS {
            for id in shop.lab.docker(host, "ps -q").lines() {
                let is_listed =
                    |line: &str| line.starts_with(id) && line.ends_with(&format!(" on {host}"));
                assert!(list.lines().any(is_listed), "{id} on {host}:\n{list}");
            }
        }
    }
}

fn networks_separate_the_services(shop: &Shop) {
    let address =
        "docker inspect -f {{.NetworkSettings.Networks.shop_back.IPAddress}} shop-cache-1";
    let connect = format!("nc -w 1 {} 6379 -e true", shop.run("node2", address));
    let reaches_cache = |service| {
        let script =
            format!("docker compose exec -T {service} sh -c '{connect} && echo yes || echo no'");
        shop.run("node2", &script)
    };
    assert_eq!(["db", "proxy"].map(reaches_cache), ["yes", "no"]);
    let routes = shop.run("node2", "docker compose exec -T cache ip route");
    assert!(
        !routes.contains("default"),
        "the network is not internal: {routes}"
    );
}

fn second_up_recreates_nothing(shop: &Shop) {
    let before = shop.start_times();
    shop.run("node1", &format!("{WITHOUT_ATTESTATIONS} {UP}"));
    assert_eq!(shop.start_times(), before);
    shop.run("node2", "docker compose up -d --scale web=6");
    assert_eq!(shop.start_times(), before);
}

fn changed_source_reaches_all_containers(shop: &Shop, old: &BTreeSet<String>) {
    let database = shop.containers("db");
    // The engine of node2 lacks the base image.
    shop.lab.arpanet2("node2", "push psql node2");
    shop.run("node2", &format!("sed -i s/hello/welcome/ web/page; {UP}"));
    let web = shop.expect_even_spread();
    assert!(web.is_disjoint(old), "{web:?}");
    shop.expect_pages(URL, &web, "welcome", "apples");
    assert_eq!(shop.containers("db"), database);
}

fn runs_commands_and_copies_files(shop: &Shop) {
    for host in HOSTS {
        let query = "psql -At -h db -U postgres -c \"$(cat)\"; exit 7";
        let run = format!(
            "echo 'select item from orders' | docker compose run --rm -T --no-deps web sh -c '{query}'"
        );
        let output = shop.try_run(host, &run);
        assert_eq!(
            (output.code, &*output.out),
            (Some(7), "apples"),
            "{output:?}"
        );

        shop.run(
            host,
            &format!("echo {host} > note; docker compose cp note web:/tmp/note"),
        );
        for engine in HOSTS {
            for id in shop.containers_on(engine, "web") {
                assert_eq!(
                    shop.lab.docker(engine, &format!("exec {id} cat /tmp/note")),
                    host
                );
            }
        }
        let copy =
            "docker compose cp db:/var/lib/postgresql/data/pg_hba.conf copy; cat copy; rm copy";
        assert_contains(&shop.run(host, copy), &["host all all all trust"]);
    }
    let script = "for i in 1 2 3 4 5 6; do docker compose exec -T --index $i web hostname; done";
    assert_eq!(lines(&shop.run("node3", script)), shop.containers("web"));
}

fn follows_logs_and_restarts(shop: &Shop) {
    let web = shop.containers("web");
    let expect_lines = |prefix: &str| {
        let log = || std::fs::read_to_string(shop.path("log")).unwrap_or_default();
        let has_all = |log: &String| web.iter().all(|id| log.contains(&format!("{prefix} {id}")));
        wait_for(&format!("{prefix} from all containers"), log, has_all);
    };
    let before = shop.start_times();
    thread::scope(|threads| {
        threads.spawn(|| {
            shop.try_run(
                "node3",
                "echo $$ > pid; exec docker compose logs -f web > log 2>&1",
            )
        });
        expect_lines("listening on");
        for host in HOSTS {
            for id in shop.containers_on(host, "web") {
                shop.lab.shell(
                    host,
                    &format!("docker exec {id} sh -c 'echo later on {id} > /proc/1/fd/1'"),
                );
            }
        }
        expect_lines("later on");
        shop.run("node3", "kill $(cat pid)");
    });

    shop.run("node2", "docker compose restart web");
    let [before, after] = [before, shop.start_times()].map(|times| lines(&times.join("\n")));
    let restarted = after
        .difference(&before)
        .filter(|line| line.starts_with("/shop-web-"));
    assert_eq!(restarted.count(), 6, "{before:#?}\n{after:#?}");
    shop.expect_pages(URL, &web, "welcome", "apples");
}

fn scales_down(shop: &Shop) {
    let before = shop.containers("web");
    shop.run("node3", "docker compose up -d --scale web=2");
    let web = shop.containers("web");
    assert!(
        web.len() == 2 && web.is_subset(&before),
        "{web:?} of {before:?}"
    );
    shop.expect_pages(URL, &web, "welcome", "apples");
}

fn keeps_data_after_down(shop: &Shop) {
    shop.run("node2", "docker compose down");
    assert_eq!(shop.start_times(), [""; 3]);
    shop.run("node3", "docker compose up -d --scale web=6");
    assert_eq!(
        HOSTS.map(|host| shop.volumes_on(host)),
        ["shop_data", "", ""]
    );
    // The bind mount ties nginx to the node that has run `up`.
    let web = shop.expect_even_spread();
    shop.expect_pages("http://192.168.8.122:8080", &web, "welcome", "apples");
}
