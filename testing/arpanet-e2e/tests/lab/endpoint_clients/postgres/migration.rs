//! The guide's way from a single PostgreSQL to the example.

use arpanet_core::backup::Backup;

use super::super::project::Compose;
use super::{Database, REPOSITORY, guide};
use crate::pages::block;

const DATA_GUIDE: &str = include_str!("../../../../../../docs/guides/data.md");

#[arpanet_live::needs(docker, current-docker, clients, conda, python)]
#[test]
fn the_members_get_the_data_of_a_single_server() {
    let database = Database::prepare(Compose::V2, 3);
    let file = database.project.path("compose.yaml");
    let labels = "    labels: {arpanet.backup: daily}\n";
    let single =
        block(DATA_GUIDE, "yaml application").replace(labels, block(DATA_GUIDE, "yaml dump"));
    std::fs::write(&file, single).unwrap();
    let import = format!(
        "unset DOCKER_HOST; {REPOSITORY}/fixtures/shop/import-images; docker tag postgres postgres:17"
    );
    database.run("node1", &import);
    let order =
        "docker compose exec -T db psql -U postgres -c \"insert into orders values ('apples')\"";
    database.run("node1", &format!("docker compose up -d --wait; {order}"));
    let created = database.run("node1", "arpanet2 backups create shop/db --json");
    let id = serde_json::from_str::<Backup>(&created).unwrap().id;

    std::fs::write(&file, guide("yaml include")).unwrap();
    database.run(
        "node1",
        &guide("sh migrate").replace("ID", &format!("{id} --yes")),
    );
    database.wait_until_whole();
    assert_eq!(database.sql("select item from orders"), "apples");
}
