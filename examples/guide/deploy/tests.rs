use arpanet_core::{ErrorKind, Result};
use arpanet_testkit::simulation::{SimulatedCluster, TestImage};

#[tokio::test(start_paused = true)]
async fn survives_a_broken_version_and_a_dead_host() -> Result<()> {
    let images = [
        ("web:1", TestImage::Healthy),
        ("web:2", TestImage::Crashing),
    ];
    let mut cluster = SimulatedCluster::start(3, &images).await;
    let deployments = cluster.deployments("0.1");
    super::deploy(&*deployments, "web:1", 3).await?;
    let before = deployments.get("shop/web").await?;
    assert_eq!(before.running, 3);

    let result = super::deploy(&*deployments, "web:2", 3).await;
    assert!(result.is_err_and(|error| error.kind() == ErrorKind::RolledBack));
    assert_eq!(deployments.get("shop/web").await?, before);

    cluster.power_off("0.3").await;
    assert_eq!(deployments.get("shop/web").await?.running, 2);
    cluster.settle().await;
    assert_eq!(deployments.get("shop/web").await?.running, 3);
    Ok(())
}
