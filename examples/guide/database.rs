use arpanet_node::{Cluster, ContainerSpec, Error, ErrorKind, Result};

/// Runs a database on the node with the label `disk=ssd` that has the most free memory.
pub async fn run_database(cluster: &Cluster) -> Result<()> {
    let live = cluster.live_nodes();
    let mut nodes = cluster.nodes().await?;
    nodes.retain(|node| live.contains(&node.address) && !node.drained);
    nodes.retain(|node| node.labels.get("disk").is_some_and(|disk| disk == "ssd"));
    let best = nodes.iter().max_by_key(|node| {
        let resources = node.resources.as_ref()?;
        let (total, used) = (resources.memory_bytes, resources.memory_used_bytes);
        total.checked_sub(used)
    });
    let best = best.ok_or_else(|| Error::new(ErrorKind::NotFound, "no node has an SSD"))?;
    let spec = ContainerSpec::image("redis:7")
        .named("db".parse()?)
        .mount("db-data:/data".parse()?)
        .port("127.0.0.1:6379:6379".parse()?)
        .memory_bytes(512 << 20)
        .millicpus(1_500);
    cluster.on(best.address).run(&spec).await?;
    Ok(())
}
