//! The page of a project of Compose, during its deploys.

use super::Server;
use crate::endpoint_clients::https::import_caddy;
use crate::endpoint_clients::project::{Compose, Project};
use crate::test_lab::{TestLab, assert_contains};

/// Version 3 crashes.
const COMPOSE_FILE: &str = r#"
name: shop
services:
  web:
    image: arpanet2-lab
    command: [sh, -c, 'echo "<b>version $$VERSION</b>"; test $$VERSION != 3 && exec httpd -f -p 80 -h /etc']
    environment: [VERSION]
    stop_signal: SIGKILL
    mem_limit: 64m
    volumes: [/cache]
    labels: {arpanet.url: "http://shop.lan", arpanet.port: 80, arpanet.service: front, arpanet.disposable: true}
"#;

fn leads_from_the_overview_to_the_log_of_a_rolled_back_deploy(compose: Compose) {
    let lab = TestLab::start_with_current_docker(1);
    lab.create_cluster();
    import_caddy(&lab);
    let project = Project::with_cluster(compose, lab);
    std::fs::write(project.path("compose.yaml"), COMPOSE_FILE).unwrap();
    let up = |version: u8| format!("VERSION={version} docker compose up -d");
    project.run("node1", &up(1));
    project.run("node1", &up(2));
    let server = Server::of(&project.lab);
    let browser = server.open();
    browser.expect(".verdict", &["Everything is well", "1 service available"]);

    assert_contains(&project.try_run("node1", &up(3)).err, &["was rolled back"]);
    browser.expect(
        ".problems",
        &["A deploy of shop has failed", "has exited with code 1"],
    );
    let history = project.lab.arpanet2("node1", "history shop");
    assert_eq!(
        history.matches("shop/web: variable VERSION\n").count(),
        2,
        "{history}"
    );
    browser.click(".problems a[href='/projects/shop']");
    browser.expect(
        "main",
        &["Failed deploys", "failed node1 shop/web: variable VERSION"],
    );
    browser.click("a.log-link[href*='failed']");
    browser.expect(".log", &["shop-web-1", "<b>version 3</b>"]);
    browser.expect_count(".log > div > div", 1);

    project.lab.arpanet2("node1", "rollback shop --to 1");
    project.run(
        "node1",
        "curl -sS --connect-to ::192.168.8.120: 'http://shop.lan/missing?key=hunter2'",
    );
    browser.visit("/projects/shop");
    browser.expect(".requests", &["404 GET shop.lan/missing shop/web"]);
    browser.expect("main", &["Project shop was rolled back", "2 rejected"]);
    let page = browser.text("main");
    assert!(
        !page.contains("hunter2") && !page.contains("has failed"),
        "{page}"
    );
    browser.click("a.log-link[href$='revision=2']");
    browser.expect(".log", &["<b>version 2</b>"]);
    browser.expect_count(".log > div > div", 1);
    browser.visit("/services/shop/web");
    browser.expect("main", &["shop/web healthy", "passing front shop-web-1"]);
}

#[arpanet_live::needs(docker, current-docker, clients, conda, browser)]
#[test]
fn with_compose_2() {
    leads_from_the_overview_to_the_log_of_a_rolled_back_deploy(Compose::V2);
}

#[arpanet_live::needs(docker, current-docker, clients, conda, browser)]
#[test]
fn with_compose_5() {
    leads_from_the_overview_to_the_log_of_a_rolled_back_deploy(Compose::V5);
}
