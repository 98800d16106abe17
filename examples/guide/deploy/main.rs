use std::time::Duration;

use arpanet_node::arpanet_core::cluster::ContainerStatus;
use arpanet_node::arpanet_core::runtime::{Check, ContainerState};
use arpanet_node::{Cluster, ContainerSpec, Node, Result, Runtime};
use tokio::time::sleep;

const REPLICAS: usize = 3;

fn main() {
    arpanet_node::run_helper();
    if let Err(error) = serve() {
        eprintln!("{}", error.message_with_causes());
        std::process::exit(1);
    }
}

#[tokio::main]
async fn serve() -> Result<()> {
    let secret = std::env::var("JOIN_SECRET").expect("JOIN_SECRET is a password or a token");
    let mut args = std::env::args().skip(1);
    let address = args.next().expect("usage: my-paas ADDRESS [SERVER]");
    let builder = Node::builder().address(address.parse()?);
    let node = match args.next() {
        Some(server) => builder.join(secret, server).await?,
        None => builder.boot(secret).await?,
    };
    println!("{address} is ready");
    tokio::spawn(control_loop(node.cluster().clone()));
    node.stopped().await
}

async fn control_loop(cluster: Cluster) {
    loop {
        if let Err(error) = step(&cluster).await {
            eprintln!("{}", error.message_with_causes());
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Takes one step towards REPLICAS containers of the image in the record `web/image`.
async fn step(cluster: &Cluster) -> Result<()> {
    let Some(image) = cluster.record("web/image") else {
        return Ok(());
    };
    // One node acts: the lowest one on the side of the majority.
    let nodes = cluster.live_nodes();
    if nodes.iter().min() != Some(&cluster.local_node()) || !cluster.has_quorum() {
        return Ok(());
    }
    // A live node that does not answer may still run replicas.
    let listing = cluster.all_containers().await?;
    if listing.unreachable.keys().any(|node| nodes.contains(node)) {
        return Ok(());
    }
    let mut all = listing.containers;
    all.retain(|one| one.container.spec.labels.contains_key("my-paas"));
    let is_running = |one: &ContainerStatus| one.container.state == ContainerState::Running;
    let passes = |one: &ContainerStatus| one.health.as_ref().is_some_and(|it| it.is_passing());
    let is_current = |one: &ContainerStatus| {
        is_running(one) && one.container.spec.image.as_ref() == Some(&image)
    };
    let current: Vec<_> = all.iter().filter(|one| is_current(one)).collect();
    let passing = all.iter().filter(|one| passes(one)).count();

    let surplus = all
        .iter()
        .filter(|one| !is_current(one) || current.len() > REPLICAS)
        .filter(|one| !passes(one) || passing > REPLICAS);
    if let Some(one) = surplus.min_by_key(|one| (passes(one), is_current(one))) {
        let (runtime, name) = (cluster.on(one.node), &one.container.name);
        if is_running(one) {
            runtime.drain_container(name).await?; // It leaves DNS, and finishes its requests.
            sleep(Duration::from_secs(1)).await;
            runtime.stop(name).await?;
        }
        runtime.remove(name).await?;
    } else if current.len() < REPLICAS && all.len() <= REPLICAS {
        let spec = ContainerSpec::image(&image)
            .label("my-paas", "web")
            .net("10.1.0.0/16".parse()?)
            .service("web".parse()?, 80)
            .check(Check::new("http:/".parse()?));
        let usable = nodes.into_iter().filter(|node| !cluster.is_drained(*node));
        let load = |node: &_| current.iter().filter(|one| one.node == *node).count();
        if let Some(node) = usable.min_by_key(load) {
            cluster.on(node).run(&spec).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
