//! Replaces the module `consul` if its feature is disabled.

use std::sync::Arc;

use arpanet_core::cluster::ClusterBuilder;
use arpanet_core::{Discovery, Result};

use super::missing_feature;
use crate::HostConfig;
use crate::config::settings::RuntimeKind;

#[derive(Debug)]
pub(crate) enum ConsulSetup {}

#[derive(Debug)]
pub(crate) enum ConsulSubsystem {}

impl ConsulSetup {
    pub(crate) fn new(_: &HostConfig, _: RuntimeKind, _: &str) -> Result<Self> {
        Err(missing_feature("consul"))
    }

    pub(crate) const fn needs_container(&self) -> bool {
        match *self {}
    }

    pub(crate) async fn add_to(
        &self,
        _: ClusterBuilder,
        _: Arc<dyn Discovery>,
        _: bool,
        _: bool,
    ) -> Result<(ClusterBuilder, Arc<ConsulSubsystem>)> {
        match *self {}
    }
}

impl ConsulSubsystem {
    pub(crate) async fn advice(&self, _: usize, _: bool) -> Vec<String> {
        match *self {}
    }
}

pub(crate) async fn remove(config: &HostConfig) -> Result<()> {
    match config.paths().consul_dir().exists() {
        true => Err(missing_feature("consul")),
        false => Ok(()),
    }
}
