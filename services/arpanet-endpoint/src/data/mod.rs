//! Gives the crate `arpanet-backups` access to the data of containers. This module is internal: its API can change in every version.
//!
//! - [`DataAccess::source`] finds the volumes and paths of a container of this node.
//! - A [`FrozenCopy`] shows them as they were during a [`Pause`], and [`DataAccess::run`] runs a program on that.
//! - A [`Stage`] receives other content for them, which then replaces the present one.

mod exchange;
pub(crate) mod export;
mod freezer;
mod frozen;
mod losses;
mod mirror;
mod patch;
mod pause;
mod section;
mod sharing;
mod source;
mod stage;
mod subjects;
mod tool;
mod trial;
mod users;
mod work;

use std::sync::Arc;

use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

pub use self::frozen::FrozenCopy;
pub use self::losses::Expectation;
pub use self::pause::Pause;
pub use self::source::{LockNames, Part, Source, SourceLock};
pub use self::stage::Stage;
pub use self::subjects::Subject;
pub use self::tool::{Tool, ToolMount, ToolSpec};
pub use self::trial::{Trial, TrialSpec};
pub use self::work::Phase;
pub use crate::model::DataKind;
pub use crate::model::backup::{BackupPolicy, DataHolder, Retention, Schedule};
pub use crate::model::calendar::is_ahead;
use crate::services::Services;
use crate::transport::ClusterLock;
use crate::volumes::{disk, location};

/// The data of the cluster's containers, as one node can reach it.
#[derive(Debug, Clone)]
pub struct DataAccess {
    services: Arc<Services>,
}

/// A node that makes and stores backups.
#[derive(Debug, Clone)]
pub struct Member {
    /// Its address.
    pub node: NodeAddr,
    /// Its name.
    pub name: String,
    /// See [`DataHolder::joined`].
    pub joined: i64,
    /// Whether it is up, and accepts the requests of other nodes.
    pub is_up: bool,
}

impl DataAccess {
    pub(crate) fn new(services: Arc<Services>) -> Self {
        Self { services }
    }

    /// Returns the members that have this feature.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let nodes = self.services.site.nodes();
        Vec::from_iter(nodes.iter().filter_map(|node| {
            let info = node.info().filter(|info| info.makes_backups)?;
            Some(Member {
                node: node.address,
                name: node.name.to_string(),
                joined: info.joined,
                is_up: node.engine.is_some() && !info.is_hidden,
            })
        }))
    }

    /// Returns this node's value of [`DataHolder::joined`].
    #[must_use]
    pub fn joined(&self) -> i64 {
        self.services.inventories.joined
    }

    /// Whether this node's inventory has a volume.
    #[must_use]
    pub fn has_volume(&self, name: &str) -> bool {
        self.services.site.inventory().volumes.contains_key(name)
    }

    /// Returns the drained nodes.
    ///
    /// # Errors
    /// If this node is stopping.
    pub async fn drained_nodes(&self) -> Result<Vec<NodeAddr>> {
        let nodes = self.services.site.cluster.nodes().await?;
        let drained = nodes.iter().filter(|node| node.drained);
        Ok(drained.map(|node| node.address).collect())
    }

    /// Returns the node of a volume, or `None` if it does not exist.
    ///
    /// # Errors
    /// If it is moving, exists twice, or can be on an unreachable node.
    pub async fn node_of_volume(&self, name: &str) -> Result<Option<NodeAddr>> {
        crate::volumes::archive::check_name(name)?;
        let location = location::find(&self.services.inventories, name).await?;
        Ok(location.copies.first().map(|(engine, _)| engine.node))
    }

    /// Returns how this node's engine maps the users of containers to those of the host.
    ///
    /// # Errors
    /// Those of the engine.
    pub async fn user_mapping(&self) -> Result<String> {
        Ok(disk::measure(&self.services.site, &[]).await?.user_mapping)
    }

    /// Generates the backups' password while no other node can.
    ///
    /// # Errors
    /// Those of `generate`, and [`ErrorKind::Unavailable`] without a majority, because each side of a partition would get its own password.
    pub async fn with_password_lock<T>(
        &self,
        generate: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let site = &self.services.site;
        if !site.cluster.has_quorum() {
            let message = "the cluster has no password for backups yet, and needs most of its nodes to choose one";
            return Err(Error::new(ErrorKind::Unavailable, message)
                .with_hint("bring the other nodes back, or remove them with arpanet2 forget"));
        }
        let _lease = site.lock(ClusterLock::BackupPassword).await?;
        generate.await
    }
}
