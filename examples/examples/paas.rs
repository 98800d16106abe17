//! The PaaS on five simulated nodes. It deploys and updates an app, and survives a disconnected node and a drain.
//! Finally, this program measures the start of 100 simulated nodes.

use std::time::{Duration, Instant};

use arpanet_core::Result;
use arpanet_core::runtime::{Check, ContainerSpec};
use arpanet_testkit::simulation::World;
use examples::paas::{App, Controller};

const GRACE: Duration = Duration::from_secs(5);

fn web(image: &str) -> Result<(String, String)> {
    let spec = ContainerSpec::image(image)
        .net("10.1.0.0/16".parse()?)
        .service("web".parse()?, 80)
        .check(Check::new("http:/".parse()?));
    let app = App {
        name: "web".parse()?,
        replicas: 3,
        spec,
    };
    app.to_record()
}

/// Lets the controllers work in virtual time, and prints the result.
async fn watch(world: &World, title: &str) {
    println!("\n{title}");
    tokio::time::sleep(Duration::from_secs(15)).await;
    let instances = world.lookup("0.5", "web");
    println!("  {} instances receive traffic", instances.len());
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<()> {
    let (world, nodes) = World::with_clusters(5).await;
    for node in &nodes {
        let address = node.local_node();
        let controller = Controller::new(node.clone(), GRACE);
        tokio::spawn(controller.run(move |report| match report {
            Ok(step) => println!("  {address}: {step}"),
            Err(error) => println!("  {address}: {error}"),
        }));
    }

    for (title, image) in [("deploy", "nginx:1"), ("update", "nginx:2")] {
        let (key, value) = web(image)?;
        nodes[4].put_record(&key, &value).await?;
        watch(&world, &format!("{title} {image}")).await;
    }

    world.cut("0.1");
    watch(&world, "the leader 0.1 is disconnected").await;
    world.heal("0.1");
    watch(&world, "0.1 is connected again").await;

    if let Some(instance) = world.lookup("0.5", "web").first() {
        nodes[4].drain(instance.node).await?;
        watch(&world, &format!("{} is drained", instance.node)).await;
    }

    println!("\nstart another cluster; this needs --release to be fast");
    let started = Instant::now();
    let (_world, nodes) = World::with_clusters(100).await;
    println!("  {} nodes took {:.2?}", nodes.len(), started.elapsed());
    Ok(())
}
