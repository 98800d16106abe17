//! The page in a browser, in situations that a lab cannot create.

use std::sync::atomic::Ordering;

use arpanet_test_support::browser::{Browser, ENTER, TAB};
use serde_json::json;

use crate::simulated_agent::{SimulatedAgent, container_events, release};

pub(crate) fn open(nodes: usize) -> (SimulatedAgent, Browser) {
    let (agent, browser) = (SimulatedAgent::start(nodes), Browser::start());
    browser.open(&agent.url);
    browser.expect("h1", &["Everything is well"]);
    (agent, browser)
}

#[arpanet_live::needs(browser)]
#[test]
fn a_large_cluster_shows_its_problems_first_and_keeps_the_focus() {
    let (agent, browser) = open(200);
    browser.expect(
        ".totals",
        &["200 nodes up", "5,000 containers running", "240 services"],
    );
    browser.expect_count(".tile.ok", 5000);
    browser.evaluate("document.querySelector('.node a[href=\"/nodes/0.2\"]').focus()");
    for event in (4900..5000).flat_map(|number| container_events(number, false)) {
        agent.send(event);
    }
    browser.expect("h1", &["100 problems"]);
    browser.expect_count(".problems li", 5);
    browser.expect_count(".tile.failure", 100);
    assert_eq!(browser.text(":focus"), "node2");

    browser.click("nav a[href='/containers']");
    browser.expect(".more", &["100 of 5,000"]);
    browser.expect_count("td .badge.failure", 100);
    browser.click(".more a");
    browser.expect_count("tbody tr", 600);
    browser.press("/FAILING node200");
    browser.expect_count("tbody tr", 25);

    agent.send(json!({"type": "resync"}));
    agent.send(json!({"type": "synced"}));
    browser.expect("main", &["Nothing in this list matches"]);
    assert_eq!(
        browser.evaluate("document.activeElement.value"),
        "FAILING node200"
    );
}

#[arpanet_live::needs(browser)]
#[test]
fn a_service_of_compose_shows_its_running_and_expected_containers() {
    let (agent, browser) = open(2);
    let containers = json!([
        {"node": "0.1", "name": "app0-1", "state": "running"},
        {"node": "0.2", "name": "<b>web</b>", "state": "crashed", "reason": "has exited with code 1"},
    ]);
    let service = json!({"name": "shop/web", "project": "shop", "running": 1, "expected": 2, "containers": containers});
    agent.send(json!({"type": "application", "removed": false, "service": service}));
    browser.click("nav a[href='/services']");
    browser.expect("tbody tr", &["shop/web degraded 1 of 2 running"]);
    browser.click("a[href='/services/shop/web']");
    browser.expect(
        "main",
        &[
            "1 of 2 containers running",
            "<b>web</b>",
            "It has exited with code 1.",
        ],
    );
    for (kind, state, text) in [
        ("move", "deploying", "moving"),
        ("deploy", "deploying", "deploying"),
        ("deploy", "stuck", "deploy stuck"),
    ] {
        let mut service = service.clone();
        service["deploy"] = json!({"kind": kind, "state": state, "replaced": 1, "total": 2});
        agent.send(json!({"type": "application", "removed": false, "service": service}));
        browser.expect("main", &[text]);
    }
    browser.expect("main", &["1 of 2 replaced"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn a_service_shows_its_history_and_a_missing_replica_without_a_node() {
    let (agent, browser) = open(2);
    let missing = json!({"node": "0.2", "name": "shop-web-1", "state": "lost", "reason": "is missing", "cause": "missing"});
    let history = [(7, "<b>web</b>:2"), (5, "web:1")].map(|(number, image)| {
        json!({"number": number, "image": image, "image_id": "sha256:0123456789abcdef", "deployed_at": 1, "node": "0.1", "has_data": false})
    });
    let service = json!({"name": "shop/web", "project": "shop", "running": 0, "expected": 1, "containers": [missing], "history": history});
    agent.send(json!({"type": "application", "removed": false, "service": service}));
    browser.click("nav a[href='/services']");
    browser.expect("tbody tr", &["shop/web unavailable 0 of 1 running"]);
    browser.expect_count("tr:has(a[href='/services/shop/web']) a", 1);
    browser.click("a[href='/services/shop/web']");
    browser.expect(
        "main",
        &[
            "shop-web-1 missing",
            "7 current",
            "node1 <b>web</b>:2 0123456789ab",
            "node1 web:1",
        ],
    );
    browser.expect_count("main .tag", 1);
    browser.expect_count("main a[href='/nodes/0.2']", 0);
}

#[arpanet_live::needs(browser)]
#[test]
fn a_service_leads_to_the_history_of_its_project_which_follows_a_rollback() {
    let (agent, browser) = open(2);
    let mut revision = release(1)["services"][0]["revision"].take();
    revision["has_failed"] = true.into();
    let service = json!({"name": "shop/web", "project": "shop", "running": 0, "expected": 0, "containers": [], "history": [revision]});
    agent.send(json!({"type": "application", "removed": false, "service": service}));
    browser.click("nav a[href='/services']");
    browser.click("a[href='/services/shop/web']");
    let changes = "image web:1 → web:2; variables <b>MODE</b>, URL; file /run/secrets/password";
    browser.expect("tbody", &["1 current deploy failed", changes]);

    browser.click("a[href='/projects/shop']");
    let row = format!(
        "node2 <i>spring</i> shop/app: removed shop/web: {changes} Log shop/worker: added with image web:2"
    );
    browser.expect("tbody", &["1 current", &row]);
    browser.expect_count("[data-column='Changes'] a[href^='/services']", 1);

    let mut rollback = release(3);
    rollback["rollback_to"] = 1.into();
    *agent.shared.releases.lock().unwrap() = vec![rollback, release(2), release(1)];
    browser.expect("tbody", &["3 current rollback to 1", "2 rejected"]);
    browser.expect_count("tbody .tag", 3);
    browser.visit("/logs/a%20b");
    browser.expect("main", &["is not the name of a project"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn an_agent_that_hangs_or_a_server_that_ends_is_shown() {
    let (agent, browser) = open(2);
    agent.shared.hangs.store(true, Ordering::Relaxed);
    browser.expect(".outage", &["The connection is lost", "has not responded"]);
    assert_eq!(
        browser.text("h1, .connection"),
        "Offline The state is unknown"
    );
    agent.shared.hangs.store(false, Ordering::Relaxed);
    browser.expect("h1", &["Everything is well"]);
    browser.expect_count(".outage, .stale", 0);
    drop(agent);
    browser.expect(".outage", &["arpanet2 ui does not respond", "ssh tunnel"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn the_keyboard_reaches_a_log_which_keeps_its_last_lines() {
    let (_agent, browser) = open(2);
    browser.press("/app30-1");
    browser.expect("h1", &["Results for “app30-1”"]);
    for _ in 0..20 {
        if browser.text(":focus") != "app30-1" {
            browser.press(&TAB.to_string());
        }
    }
    browser.press(&ENTER.to_string());
    browser.expect(".log", &["line 2999 café green an error no end"]);
    browser.expect_count(".log > div > div", 1000);
    assert_eq!(browser.text(".stderr"), "an error");
    assert_eq!(
        browser.evaluate("location.pathname"),
        "/containers/0.2/app30-1"
    );
    browser.post("/back", json!({}));
    browser.expect("h1", &["Results for “app30-1”"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn all_views_fit_a_phone_in_both_themes() {
    let (_agent, browser) = open(2);
    let phone = json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": false});
    browser.devtools("Emulation.setDeviceMetricsOverride", phone);
    let lists = [
        "/",
        "/projects",
        "/nodes",
        "/containers",
        "/services",
        "/networks",
        "/ingress",
        "/urls",
        "/backups",
        "/search?q=1",
        "/why",
    ];
    let items = [
        "/nodes/0.2",
        "/containers/0.1/app0-1",
        "/services/app0",
        "/logs/shop/web",
        "/networks/net0",
        "/services/%FF",
    ];
    for path in lists.iter().chain(&items) {
        browser.visit(path);
        browser.expect(".connection", &["Live"]);
        assert_eq!(
            browser.evaluate("document.documentElement.scrollWidth <= innerWidth"),
            true,
            "{path}"
        );
    }
    let backgrounds = ["light", "dark"].map(|theme| {
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        browser.devtools("Emulation.setEmulatedMedia", features);
        browser
            .evaluate("Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/))")
            .as_u64()
            .unwrap()
    });
    assert!(
        backgrounds[0] > 200 && backgrounds[1] < 50,
        "{backgrounds:?}"
    );
}

/// A browser has six connections for each server.
#[arpanet_live::needs(browser)]
#[test]
fn further_tabs_need_no_token_and_do_not_block_each_other() {
    let (agent, browser) = open(2);
    let first = browser.post("/window/new", json!({"type": "tab"}));
    for tab in (0..4)
        .map(|_| browser.post("/window/new", json!({"type": "tab"})))
        .chain([first])
    {
        browser.post("/window", json!({"handle": tab["handle"]}));
        browser.open(&format!(
            "{}containers/0.1/app0-1",
            agent.url.split_once('#').unwrap().0
        ));
        browser.expect(".log", &["no end"]);
    }
}
