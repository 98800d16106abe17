//! A writable path stays with the node on which it was first used, until it is deleted there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::context::Context;
use crate::error::ApiResult;
use crate::json::Json;
use crate::labels;
use crate::mounts::Mount;
use crate::nodes::Node;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The route that returns whether a node still has a path.
pub(crate) const PATH_ROUTE: &str = "/arpanet2/path";
/// Limits the size of a record. Containers without a name each count as an owner.
const MAX_OWNERS: usize = 16;

/// A path that containers of a node have mounted as writable.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedPath {
    pub(crate) path: String,
    /// The first [owners](owner) that have used it.
    pub(crate) owners: BTreeSet<String>,
}

impl UsedPath {
    /// Iterates over the owners that are services of Compose.
    pub(crate) fn services(&self) -> impl Iterator<Item = &String> {
        self.owners.iter().filter(|owner| owner.contains('/'))
    }
}

/// Returns `PROJECT/SERVICE` for a container of Compose, or else its name.
pub(crate) fn owner(name: &str, labels: &Value) -> String {
    match labels[labels::SERVICE].text() {
        "" => name.to_owned(),
        service => format!("{}/{service}", labels[labels::PROJECT].text()),
    }
}

pub(crate) fn record_use(paths: &mut BTreeMap<String, UsedPath>, path: &str, owner: String) {
    let used = paths.entry(path.to_owned()).or_default();
    path.clone_into(&mut used.path);
    if used.owners.len() < MAX_OWNERS {
        used.owners.insert(owner);
    }
}

/// Whether a container of this node mounts a path, or the host can still have it.
pub(crate) async fn is_present(context: &Context, path: &str) -> bool {
    let nodes = context.nodes();
    let local = nodes.0.get(&context.local.node);
    let inventory = local.and_then(|node| node.inventory.as_ref());
    inventory.is_some_and(|it| it.is_mounted(path))
        || context.host.has_path(path).await != Some(false)
}

pub(crate) async fn respond(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let is_present = is_present(context, request.query.get("path")).await;
    Ok(response::ok(&is_present.into()))
}

/// A requested bind mount, with the nodes that have used its path, or one above or below it.
#[derive(Debug)]
pub(crate) struct PathLocation {
    pub(crate) path: String,
    pub(crate) is_writable: bool,
    pub(crate) is_on_entry_node: bool,
    pub(crate) uses: Vec<(NodeAddr, UsedPath)>,
}

impl PathLocation {
    /// Leaves out the nodes that confirm that they no longer have the path.
    pub(crate) async fn find(context: &Context, mount: &Mount) -> Self {
        let (nodes, path) = (context.nodes(), Path::new(&mount.source));
        let uses = nodes.iter().flat_map(|node| {
            let paths = node.inventory.iter().flat_map(|it| it.paths.values());
            let paths = paths
                .filter(|it| path.starts_with(&it.path) || Path::new(&it.path).starts_with(path));
            paths.map(move |used| confirm(node, used))
        });
        let uses = join_all(Vec::from_iter(uses)).await;
        let uses = Vec::from_iter(uses.into_iter().flatten());
        Self {
            path: mount.source.clone(),
            is_writable: mount.is_writable,
            is_on_entry_node: uses.is_empty() || is_present(context, &mount.source).await,
            uses,
        }
    }

    /// Returns the nodes whose copy of the path a container must get. Without any, it gets that of the entry node.
    ///
    /// The owner's own paths always count. With a constraint, those of other owners do not: services on different hosts can each have
    /// their `/data`. The path of another project counts only if the container would otherwise get an empty directory.
    pub(crate) fn homes(&self, owner: &str, has_constraint: bool) -> BTreeSet<NodeAddr> {
        let project = |owner: &'_ str| owner.split_once('/').map(|it| it.0.to_owned());
        let rank = |used: &UsedPath| {
            let is_equal = used.path == self.path;
            let is_related = is_equal || self.is_writable || !self.is_on_entry_node;
            let mut projects = used.owners.iter().filter_map(|it| project(it));
            if is_related && used.owners.contains(owner) {
                Some(0)
            } else if has_constraint {
                None
            } else if is_related && projects.any(|it| Some(it) == project(owner)) {
                Some(1)
            } else {
                (is_equal && !self.is_on_entry_node).then_some(2)
            }
        };
        let ranked = self.uses.iter().filter_map(|it| Some((rank(&it.1)?, it.0)));
        let best = ranked.clone().map(|it| it.0).min();
        ranked
            .filter(|it| Some(it.0) == best)
            .map(|it| it.1)
            .collect()
    }
}

async fn confirm(node: &Node, used: &UsedPath) -> Option<(NodeAddr, UsedPath)> {
    let request = ApiRequest::get(PATH_ROUTE).param("path", &used.path);
    let is_gone = match &node.engine {
        Some(engine) => engine.json(request).await.is_ok_and(|it| it == false),
        None => false,
    };
    (!is_gone).then(|| (node.address, used.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_a_path_unless_the_entry_node_has_its_own() {
        let used = UsedPath {
            path: "/srv/shop".to_owned(),
            owners: ["shop/db".to_owned()].into(),
        };
        // The path, whether it is writable and on the entry node, the owner, whether it has a constraint, and the result.
        for (path, is_writable, is_on_entry_node, owner, has_constraint, follows) in [
            ("/srv/shop", true, true, "shop/db", true, true),
            ("/srv/shop/db", true, true, "shop/db", false, true),
            ("/srv/shop", false, true, "shop/backup", false, true),
            ("/srv/shop", true, false, "shop/second", true, false),
            ("/srv/shop/a.conf", false, true, "shop/proxy", false, false),
            ("/srv/shop/public", false, false, "shop/proxy", false, true),
            ("/srv/shop", true, false, "", false, true),
            ("/srv/shop", true, true, "blog/db", false, false),
            ("/srv/shop/new", true, false, "tool", false, false),
        ] {
            let location = PathLocation {
                path: path.to_owned(),
                is_writable,
                is_on_entry_node,
                uses: vec![("0.2".parse().unwrap(), used.clone())],
            };
            let homes = location.homes(owner, has_constraint);
            assert_eq!(!homes.is_empty(), follows, "{location:?} for {owner}");
        }
    }
}
