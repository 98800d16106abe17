fn main() -> Result<(), Box<dyn std::error::Error>> {
    arpanet_node::run_helper();
    let token = std::env::var("JOIN_SECRET").expect("JOIN_SECRET is a password or a token");
    let builder = arpanet_node::Node::builder().address("0.2".parse()?);
    let runtime = tokio::runtime::Runtime::new()?;
    let joined = runtime.block_on(builder.join(token, "192.168.8.120"));
    let node = joined.map_err(|error| error.message_with_causes())?;
    println!("{} nodes are up", node.cluster().live_nodes().len());
    Ok(runtime.block_on(node.stopped())?)
}
