use std::time::Duration;

use arpanet_node::Result;
use arpanet_testkit::simulation::World;
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn only_the_majority_replaces_replicas() -> Result<()> {
    let (world, nodes) = World::with_clusters(3).await;
    for node in &nodes {
        tokio::spawn(super::control_loop(node.clone()));
    }
    nodes[0].put_record("web/image", "nginx:1").await?;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(world.lookup("0.1", "web").len(), 3);

    world.cut("0.1");
    sleep(Duration::from_secs(30)).await;
    assert_eq!(world.lookup("0.1", "web").len(), 1);
    assert_eq!(world.lookup("0.2", "web").len(), 3);

    world.heal("0.1");
    sleep(Duration::from_secs(30)).await;
    assert_eq!(world.lookup("0.1", "web").len(), 3);
    Ok(())
}
