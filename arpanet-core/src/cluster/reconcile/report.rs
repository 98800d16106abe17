//! The errors of a reconciliation.

use std::collections::BTreeMap;

use crate::{AppAddr, ContainerName, Error, InstanceId, Result};

/// The errors of one reconciliation.
#[derive(Debug, Default)]
pub(crate) struct ReconcileReport {
    pub(crate) container_errors: BTreeMap<ContainerName, Error>,
    /// Containers from which an address could not be detached.
    pub(crate) release_errors: BTreeMap<ContainerName, Error>,
    /// Reserved addresses that could not be claimed.
    pub(crate) reservation_errors: BTreeMap<AppAddr, Error>,
    /// Manually registered instances that could not be registered.
    pub(crate) registration_errors: BTreeMap<InstanceId, Error>,
    pub(crate) other_errors: Vec<Error>,
    /// Whether another reconciliation is needed soon, although nothing has failed.
    pub(crate) needs_retry: bool,
}

impl ReconcileReport {
    pub(super) fn add_result(&mut self, result: Result<()>) {
        self.other_errors.extend(result.err());
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.container_errors.is_empty()
            && self.release_errors.is_empty()
            && self.reservation_errors.is_empty()
            && self.registration_errors.is_empty()
            && self.other_errors.is_empty()
    }
}
