fn main() -> Result<(), Box<dyn std::error::Error>> {
    arpanet_node::run_helper();
    let token = std::env::var("JOIN_SECRET")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let builder = arpanet_node::Node::builder().address("0.2".parse()?);
        let node = builder.join(token, "192.168.8.120").await?;
        println!("{} nodes are up", node.cluster().live_nodes().len());
        Ok(node.stopped().await?)
    })
}
