//! The projects in a browser, and the states that must not look better than they are.

use serde_json::{Value, json};

use crate::page::open;
use crate::simulated_agent::SimulatedAgent;

const HTML: &str = "<img src=x onerror=alert(1)>";

/// Sends a service whose containers are on the first node, each with its name and its state.
fn send_service(agent: &SimulatedAgent, name: &str, containers: &[(&str, &str)], deploy: Value) {
    let count = |states: &[&str]| {
        containers
            .iter()
            .filter(|(_, state)| states.contains(state))
            .count()
    };
    let (running, expected) = (count(&["running"]), count(&["running", "restarting"]));
    let containers = containers
        .iter()
        .map(|(name, state)| json!({"node": "0.1", "name": name, "state": state}));
    let service = json!({
        "name": name, "project": name.split('/').next(), "running": running, "expected": expected,
        "containers": Vec::from_iter(containers), "deploy": deploy,
    });
    agent.send(json!({"type": "application", "removed": false, "service": service}));
}

#[arpanet_live::needs(browser)]
#[test]
fn a_service_is_available_during_its_deploy_which_the_overview_shows() {
    let (agent, browser) = open(1);
    let containers = [
        ("shop-web-1", "running"),
        ("shop-web-1.next-0123abcd", "standby"),
    ];
    for (state, text) in [("deploying", "deploying"), ("rolling_back", "rolling back")] {
        let deploy = json!({"kind": "deploy", "state": state, "replaced": 0, "total": 1});
        send_service(&agent, "shop/web", &containers, deploy);
        browser.expect("h1", &[&format!("shop/web: {text}")]);
        assert!(
            browser
                .text(".totals")
                .ends_with("running 26 services available")
        );
        browser.expect("tbody", &[&format!("shop {text} web")]);
    }
    send_service(&agent, "shop/web", &containers[..1], Value::Null);
    browser.expect("h1", &["Everything is well"]);
    browser.press("/shop/web");
    browser.expect("section:has(a[href='/projects/shop']) h2", &["Projects"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn a_name_in_dns_is_no_second_service_and_a_crash_loop_is_never_healthy() {
    let (agent, browser) = open(1);
    // The engine and discovery report this container as running and passing throughout.
    send_service(&agent, "blog/cache", &[("app0-1", "running")], Value::Null);
    browser.expect("tbody", &["blog healthy cache"]);
    assert!(
        browser
            .text(".totals")
            .ends_with("running 25 services available")
    );

    send_service(
        &agent,
        "blog/cache",
        &[("app0-1", "restarting")],
        Value::Null,
    );
    browser.expect(".verdict", &["1 problem", "24 of 25 services available"]);
    assert_eq!(browser.text(".chip.is-failure"), "app0-1 restarting");
    for path in [
        "/services/blog/cache",
        "/services/blog%2Fcache",
        "/services/app0",
    ] {
        browser.visit(path);
        browser.expect(
            "main",
            &["blog/cache unavailable", "10.1.0.1:80 restarting app0"],
        );
        browser.expect_count("main .badge.ok", 0);
    }
}

#[arpanet_live::needs(browser)]
#[test]
fn a_backup_on_an_unreachable_node_is_a_warning_and_names_keep_their_case() {
    let (agent, browser) = open(2);
    let send_backup = |data_node: &str, backup_node: &str| {
        let backup = json!({"id": "1", "time": 1, "bytes": 1, "pause_ms": 1, "is_dump": false, "has_earlier_volumes": false, "node": backup_node, "repository": ""});
        let service = json!({
            "name": "shop/db", "node": data_node, "schedule": "daily 03:00", "backups": [backup],
            "is_overdue": false, "awaits_restore": false, "is_restoring": false,
        });
        agent.respond_to(
            "/v1/backups",
            &[json!({"image": "restic", "services": [service]})],
        );
    };
    browser.click("nav a[href='/backups']");
    for (place, state) in [
        ("0.2", "current"),
        ("0.1", "on the same host"),
        ("0.9", "unreachable"),
    ] {
        send_backup("0.1", place);
        browser.expect("tbody", &[&format!("shop/db {state} daily 03:00 UTC")]);
    }
    browser.click("nav a[href='/']");
    browser.expect(
        ".problems",
        &["The latest backup of shop/db is unreachable"],
    );
    send_backup("0.9", "0.2");
    browser.expect(".problems", &["shop/db gets no backups"]);
}

#[arpanet_live::needs(browser)]
#[test]
fn a_project_shows_its_requests_jobs_and_logs_as_text_and_fits_a_phone() {
    let (agent, browser) = open(2);
    let url = format!("http://{}.example.com", "a".repeat(60));
    let route = json!({"url": url, "host": "", "path": "", "service": "shop/web", "port": 80, "running": 1, "address": "240.0.0.1:1"});
    let mut https = json!(arpanet_client::https::HttpsStatus::default());
    https["urls"] = json!([route]);
    agent.respond_to("/v1/https", &[https]);
    let run = json!({"started": 1, "node": "0.1", "container": "shop-web-job-mail-0123abcd", "outcome": "succeeded", "cause": ""});
    let job = json!({"service": "shop/web", "name": "mail", "schedule": "0 3 * * *", "timezone": "Asia/Tokyo", "next": 86_400, "last": run});
    agent.respond_to("/v1/jobs", &[json!([job])]);
    agent.add_output(HTML);
    send_service(
        &agent,
        "shop/web",
        &[("shop-web-1", "running")],
        Value::Null,
    );
    browser.devtools(
        "Emulation.setTimezoneOverride",
        json!({"timezoneId": "UTC"}),
    );
    let phone = json!({"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": false});
    browser.devtools("Emulation.setDeviceMetricsOverride", phone);
    browser.visit("/projects/shop");

    browser.expect(
        ".charts",
        &["Requests 1,770", "Status 5xx 2", "95th percentile 59 ms"],
    );
    browser.expect_count(".charts .failure rect", 1);
    browser.expect(".requests", &["502", HTML, "Incomplete: node2 is down"]);
    browser.expect(
        "main",
        &[
            &url,
            "mail succeeded",
            "0 3 * * * Asia/Tokyo",
            "Jan 2, 1970, 12:00:00 AM UTC",
        ],
    );
    assert_eq!(
        browser.evaluate("document.documentElement.scrollWidth <= innerWidth"),
        true
    );
    let starts = "[...document.querySelectorAll('td:nth-child(n + 3) > *')].map(cell => cell.getBoundingClientRect().left)";
    assert_eq!(browser.evaluate(&format!("new Set({starts}).size")), 1);

    browser.click("a.log-link[href*='replica=shop-web-job-mail']");
    browser.expect(".log", &["shop-web-1 · revision 2", HTML]);
    browser.expect("main", &["Incomplete: node2 is down"]);
    browser.expect_count("main img", 0);
}
