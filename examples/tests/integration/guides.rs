//! The programs in the guides are the files of this crate.

#[path = "../../guide/database.rs"]
mod database;
#[path = "../../guide/events.rs"]
mod events;

use std::path::Path;

use arpanet_core::Runtime;
use arpanet_core::cluster::NodeResources;
use arpanet_testkit::simulation::World;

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
        ("guide/node.rs", 10),
        ("guide/deploy/main.rs", 99),
        ("guide/deploy/tests.rs", 99),
        ("guide/database.rs", 99),
        ("guide/events.rs", 99),
    ];
    check_page("../docs/guides/build-a-paas.md", "rust", &programs);
}

#[test]
fn the_api_guide_shows_the_tested_programs() {
    let programs = [("python/deploy.py", 99), ("python/events.py", 99)];
    check_page("../docs/guides/use-the-api.md", "python", &programs);
}

#[tokio::test(start_paused = true)]
async fn the_database_runs_on_the_labelled_node_with_the_most_free_memory() {
    let (world, nodes) = World::with_clusters(3).await;
    for (node, (disk, used_gib)) in nodes.iter().zip([("hdd", 1), ("ssd", 2), ("ssd", 3)]) {
        let labels = [("disk".to_owned(), Some(disk.to_owned()))].into();
        let address = node.local_node();
        nodes[0].update_labels(address, &labels).await.unwrap();
        let mut resources = NodeResources::default();
        resources.memory_bytes = 8 << 30;
        resources.memory_used_bytes = used_gib << 30;
        node.publish_resources(&resources).await.unwrap();
    }
    world.settle().await;
    database::run_database(&nodes[0]).await.unwrap();
    let containers = world.runtime("0.2").list().await.unwrap();
    assert_eq!(containers[0].spec.mounts.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn events_report_a_failed_node() {
    let (world, nodes) = World::with_clusters(3).await;
    world.power_off("0.3");
    let failed = events::next_failed_node(&nodes[0]).await;
    assert_eq!(failed, Some(nodes[2].local_node()));
}
