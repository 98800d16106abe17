//! Finds the node that has a container.

use arpanet_client::{ClusterContainerList, NodeClient};
use arpanet_core::roster::NodeRef;
use arpanet_core::{ContainerName, Error, ErrorKind, NodeAddr, Result};
use itertools::Itertools;

use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::node_lookup::{self, NodeNames};
use crate::output::{print_message, printable};

/// The result of a request about a container, and the container's node.
pub(crate) struct Located<T> {
    pub(crate) response: T,
    /// Sends further requests to the same node.
    pub(crate) client: NodeClient,
    /// The node, if the container was found by a search of the cluster.
    pub(crate) found_on: Option<NodeAddr>,
}

/// Returns a client for the containers of a node. The default is this node.
pub(crate) async fn client_on(
    context: &CommandContext,
    node: Option<&NodeRef>,
) -> Result<NodeClient> {
    let client = context.client()?;
    match node {
        Some(node) => Ok(client.on(node_lookup::resolve(context, node).await?)),
        None => Ok(client),
    }
}

/// Sends a request about a container to `node`. Without one, tries this node, then the only other node that has the name.
pub(crate) async fn request<T>(
    context: &CommandContext,
    node: Option<&NodeRef>,
    name: &ContainerName,
    send: impl AsyncFn(&NodeClient) -> Result<T>,
) -> Result<Located<T>> {
    let client = client_on(context, node).await?;
    match send(&client).await {
        Ok(response) => {
            return Ok(Located {
                response,
                client,
                found_on: None,
            });
        }
        Err(error) if node.is_none() && error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let node = search(&client, name).await?;
    let client = client.on(node);
    Ok(Located {
        response: send(&client).await?,
        client,
        found_on: Some(node),
    })
}

/// Returns the only node that has a container.
pub(crate) async fn search(client: &NodeClient, name: &ContainerName) -> Result<NodeAddr> {
    let list = client.find_containers(name).await?;
    select_node(&list, name, &NodeNames::fetch(client).await)
}

fn select_node(
    list: &ClusterContainerList,
    name: &ContainerName,
    names: &NodeNames,
) -> Result<NodeAddr> {
    let all = list.containers.iter();
    let matching = all.filter(|one| one.listed.container.name == *name);
    match matching.map(|one| one.node).collect::<Vec<_>>()[..] {
        [node] => Ok(node),
        [] => Err(not_found(
            list,
            names,
            &format!("there is no container {name}"),
        )),
        ref nodes @ [first, ..] => {
            let (nodes, first) = (
                nodes.iter().map(|node| names.of(*node)).join(", "),
                names.of(first),
            );
            let message = format!("several nodes have a container {name}: {nodes}");
            let hint = format!("select one before the container's name, as in --node {first}");
            Err(usage_error(message, &hint))
        }
    }
}

/// Creates the error for a search without a result. It names the nodes that could not be searched.
pub(crate) fn not_found(list: &ClusterContainerList, names: &NodeNames, message: &str) -> Error {
    let error = match list
        .unreachable
        .iter()
        .map(|one| names.of(one.node))
        .join(", ")
    {
        nodes if nodes.is_empty() => message.to_owned(),
        nodes => format!("{message}, but these nodes could not be searched: {nodes}"),
    };
    Error::new(ErrorKind::NotFound, error)
        .with_hint("arpanet2 ps --cluster lists the containers of all nodes")
}

/// Prints a warning for each node whose containers are missing in a list.
pub(crate) fn warn_about_unreachable_nodes(list: &ClusterContainerList, names: &NodeNames) {
    for unreachable in &list.unreachable {
        let (node, reason) = (
            names.of(unreachable.node),
            printable(&unreachable.error.message),
        );
        print_message(format!(
            "warning: the containers of {node} are missing: {reason}"
        ));
    }
}

/// Fails if a list lacks the containers of a node. A command calls this after it has printed what the other nodes have.
pub(crate) fn check_is_complete(list: &ClusterContainerList, names: &NodeNames) -> Result<()> {
    let Some(first) = list.unreachable.first() else {
        return Ok(());
    };
    let nodes = list
        .unreachable
        .iter()
        .map(|one| names.of(one.node))
        .join(", ");
    let reason = printable(&first.error.message);
    let message = format!("the containers of {nodes} are missing: {reason}");
    Err(Error::new(ErrorKind::Unavailable, message)
        .with_hint("arpanet2 status shows the problems of nodes; --node NODE selects one node"))
}
