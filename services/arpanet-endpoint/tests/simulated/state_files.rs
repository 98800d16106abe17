//! The files of an endpoint after an upgrade.

use serde_json::Value;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};

#[tokio::test(start_paused = true)]
async fn the_inventory_of_a_dead_host_moves_from_the_shared_file_to_its_own() {
    let mut cluster = SimulatedCluster::start().await;
    let services = [Service::with_volume("db").on(2)];
    cluster.docker(0).up(&services).await.unwrap();
    wait(60).await;
    cluster.power_off(2).await;
    cluster.stop_endpoint(0).await;
    let directory = cluster.hosts[0].state_dir.path();
    let (shared, own) = (
        directory.join("endpoint.json"),
        directory.join("endpoint-nodes/0.3.json"),
    );
    let read = |path| serde_json::from_slice::<Value>(&std::fs::read(path).unwrap()).unwrap();
    let (mut earlier, node) = (read(&shared), read(&own));
    earlier["nodes"].as_array_mut().unwrap().push(node.clone());
    std::fs::write(&shared, earlier.to_string()).unwrap();
    std::fs::remove_dir_all(directory.join("endpoint-nodes")).unwrap();

    cluster.start_endpoint(0).await;
    wait(5).await;
    assert_eq!(read(&own)["records"], node["records"]);
    assert_eq!(read(&shared)["nodes"].as_array().unwrap().len(), 1);
    let error = cluster.docker(0).up(&services).await.unwrap_err();
    assert!(error.contains("shop_db"), "{error}");
}
