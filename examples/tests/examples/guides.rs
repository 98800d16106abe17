//! The programs in the guides are the files of this crate.

#[path = "../../guide/build.rs"]
#[expect(dead_code, reason = "a lab test runs the same calls in tiny-paas")]
mod build;
#[path = "../../guide/customers.rs"]
mod customers;
#[path = "../../guide/events.rs"]
mod events;

use std::path::Path;

use arpanet_testkit::simulation::{SimulatedCluster, World, image_archive};

/// Returns the code blocks of a language. Their opening line can have further words.
fn code_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    let blocks = blocks.map(|block| block.split_once('\n').unwrap());
    let blocks = blocks.filter(|(opening, _)| opening.split(' ').next() == Some(language));
    blocks.map(|(_, code)| code).collect()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Checks that a page has exactly these programs, each with at most this number of lines.
fn check_page(page: &str, language: &str, programs: &[(&str, usize)]) {
    let text = read(page);
    let blocks = code_blocks(&text, language);
    assert_eq!(blocks.len(), programs.len(), "programs in {page}");
    for (block, (path, max_lines)) in blocks.into_iter().zip(programs) {
        assert!(block == read(path), "{page} differs from {path}");
        assert!(block.lines().count() <= *max_lines, "{path} is too long");
    }
}

#[test]
fn the_rust_guide_shows_the_tested_programs() {
    let programs = [
        ("guide/deploy/main.rs", 62),
        ("guide/deploy/tests.rs", 30),
        ("guide/deploy/unit_tests.rs", 15),
        ("guide/customers.rs", 30),
        ("guide/node.rs", 10),
    ];
    check_page("../docs/guides/build-a-paas.md", "rust", &programs);
}

#[test]
fn the_api_guide_shows_the_tested_programs() {
    let programs = [("python/deploy.py", 50)];
    check_page("../docs/guides/use-the-api.md", "python", &programs);
}

#[tokio::test(start_paused = true)]
async fn events_report_a_failed_node() {
    let (world, nodes) = World::with_clusters(3).await;
    world.power_off("0.3");
    let failed = events::next_failed_node(&nodes[0]).await;
    assert_eq!(failed, Some(nodes[2].local_node()));
}

#[tokio::test(start_paused = true)]
async fn a_customer_gets_a_url() {
    let cluster = SimulatedCluster::start(2, &[]).await;
    let api = cluster.deployments("0.1");
    assert_eq!(
        customers::release(&*api, "shop", image_archive(1))
            .await
            .unwrap(),
        0
    );
    let urls = &cluster.node("0.1").applications().urls;
    assert_eq!(
        (&*urls[0].url, urls[0].running),
        ("https://shop.example.com", 1)
    );
}
