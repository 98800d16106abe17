//! The PaaS on three simulated hosts. It deploys and updates an app, rolls a broken version back, and survives the loss of a host.

use arpanet_core::Result;
use arpanet_testkit::simulation::{SimulatedCluster, TestImage};
use examples::paas::App;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<()> {
    let images = [
        ("postgres:17", TestImage::Healthy),
        ("nginx:1", TestImage::Healthy),
        ("nginx:2", TestImage::Healthy),
        ("nginx:3", TestImage::NeverReady),
    ];
    let mut cluster = SimulatedCluster::start(3, &images).await;
    let (deployments, mut app) = (
        cluster.deployments("0.1"),
        App::parse(include_str!("../shop.json"))?,
    );
    for (image, _) in &images[1..] {
        println!("deploy {image}");
        app.web.image = (*image).to_owned();
        if let Err(error) = app.deploy(&*deployments, |line| println!("  {line}")).await {
            println!("  {error}");
        }
    }

    println!("0.3 loses its power");
    cluster.power_off("0.3").await;
    cluster.settle().await;
    for replica in deployments.get("shop/web").await?.replicas {
        println!(
            "  {} runs {} on {}",
            replica.name, replica.image, replica.node
        );
    }
    Ok(())
}
