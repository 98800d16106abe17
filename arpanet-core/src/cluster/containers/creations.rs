//! The containers that [`Cluster::run`](crate::Cluster::run) is creating, or has failed to create.

use std::collections::BTreeSet;

use super::local::LocalContainers;
use crate::{ContainerName, Error, ErrorKind, Result};

/// The names of incomplete containers.
#[derive(Debug, Default)]
pub(crate) struct Creations {
    starting: BTreeSet<ContainerName>,
    /// Containers that could not be started, and must be removed.
    pub(crate) failed: BTreeSet<ContainerName>,
}

impl Creations {
    /// Reserves a name until [`end`](Self::end). Without one, generates a name that no container has.
    pub(crate) fn begin(
        &mut self,
        name: Option<&ContainerName>,
        containers: &LocalContainers,
    ) -> Result<ContainerName> {
        let name = match name {
            Some(name) => name.clone(),
            None => self.unused_name(containers)?,
        };
        if !self.starting.insert(name.clone()) {
            let message = format!("a container named {name} is already being started");
            return Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("wait until it has started, or choose another name"));
        }
        Ok(name)
    }

    /// Ends a creation. After a failure, the runtime may have an incomplete container with this name.
    pub(crate) fn end(&mut self, name: &ContainerName, has_failed: bool) {
        self.starting.remove(name);
        self.failed.extend(has_failed.then(|| name.clone()));
    }

    pub(crate) fn is_starting(&self, name: &ContainerName) -> bool {
        self.starting.contains(name)
    }

    fn unused_name(&self, containers: &LocalContainers) -> Result<ContainerName> {
        let is_free = |name: &ContainerName| {
            !containers.contains_key(name)
                && !self.starting.contains(name)
                && !self.failed.contains(name)
        };
        let mut number = 1u64;
        loop {
            let name = format!("c{number}").parse()?;
            if is_free(&name) {
                return Ok(name);
            }
            number += 1;
        }
    }
}
