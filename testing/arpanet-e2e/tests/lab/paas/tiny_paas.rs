//! The example PaaS on three hosts with Docker.

use super::{REPOSITORY, create_web_images, example, start_node};
use crate::test_lab::{SEED, TestLab, assert_contains};

const LIST_ETC: &str = "find /etc -xdev -printf '%p %s %T@ %l\\n' | sort";

#[arpanet_live::needs(docker)]
#[test]
fn deploys_an_app_whose_data_survives_updates_a_move_and_a_removal() {
    let paas = example("tiny-paas");
    let lab = TestLab::start_with_docker(3);
    create_web_images(&lab);
    let etc = lab.shell("node2", LIST_ETC);

    start_node(
        &lab,
        "node1",
        "Apples",
        &format!("{paas} boot 0.1"),
        "is ready",
    );
    for (host, address) in [("node2", "0.2"), ("node3", "0.3")] {
        let token = lab.run("node1", &format!("{paas} token"));
        start_node(
            &lab,
            host,
            &token,
            &format!("{paas} join {address} {SEED}"),
            "is ready",
        );
    }
    // The migration prints the times at which the database has started.
    let migration = "s|echo nothing to migrate|wget -qO- http://db:5432/starts|";
    let deploy = |edits: &str| {
        let edit =
            format!("sed '{migration}; {edits}' {REPOSITORY}/examples/shop.json >/run/shop.json");
        let output = lab.shell("node3", &format!("{edit}; {paas} deploy /run/shop.json"));
        output.matches("| started").count()
    };
    let page = || lab.run("node2", "curl -fsS -m 5 http://192.168.8.120:8080/");
    assert_eq!((deploy(""), page()), (1, "v1".to_owned()));
    let update = "s/nginx:1/nginx:2/; s/Apples/Pears/";
    assert_eq!((deploy(update), page()), (2, "v2".to_owned()));

    // The command line works beside the embedded node.
    assert_contains(&lab.arpanet2("node2", "status"), &["0.1", "0.3", "shop"]);
    lab.expect_findings("node2", 0, &[]);
    lab.arpanet2("node2", "move shop-db-1 --volumes");
    lab.run("node1", &format!("{paas} remove shop"));
    assert_eq!((deploy(""), page()), (4, "v1".to_owned()));
    assert_eq!(lab.shell("node2", LIST_ETC), etc);
}
