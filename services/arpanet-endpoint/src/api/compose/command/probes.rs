//! Distinguishes a dry run of Compose 5.6 and later from an `up` that has nothing to do. A dry run must not cancel the undo of an interrupted `up`.
//!
//! Both would send only reads. So after an interrupted `up`, the run's first list shows one running replica of each service in an unknown
//! state: a *probe*. Compose requests its start among the creations, without hooks or uploads, and a dry run does not.

use std::collections::BTreeMap;

use super::Commands;
use crate::api::compose::Client;
use crate::docker::{Container, ContainerId, Status};
use crate::model::AnyContainer;

const UNKNOWN_STATE: &str = "unconfirmed";

impl Commands {
    /// Adds the probes to the list of a run. The caller has checked that no deploy owns the project.
    pub(in crate::api) fn add_probes(
        &self,
        project: &str,
        client: Client,
        listed: &mut [Container],
    ) {
        // If Compose stops a probe for the replacement of its dependency, it starts that probe too early.
        let can_restart = |own: &Container| own.labels().dependencies().any(|other| other.restarts);
        if !self.lacks_announcement(client)
            || self.runs.has_answered_probe.get(&client).is_some()
            || !self.has_unfinished_up(project)
            || listed.iter().any(can_restart)
        {
            return;
        }
        self.runs.has_answered_probe.insert(client, false);
        // A lower scale keeps the first replica.
        let mut all = Vec::from_iter(listed);
        all.sort_by_key(|own| own.number());
        let mut first_replicas = BTreeMap::new();
        for own in all {
            if let Some(service) = own.managed_service() {
                first_replicas.entry(service).or_insert(own);
            }
        }
        for first in first_replicas.into_values() {
            if first.status() == Status::Running {
                first.json["State"] = UNKNOWN_STATE.into();
                (self.runs.probes).insert((client, first.id().to_owned()), ());
            }
        }
    }

    /// Notes the request for a start. Returns whether it is that of a probe, which needs no start.
    pub(in crate::api) fn answer_probe(&self, id: &ContainerId, client: Client) -> bool {
        let probe = (client, id.to_owned());
        let is_probe = self.runs.probes.get(&probe).is_some();
        if is_probe {
            self.runs.probes.remove(&probe);
            self.runs.has_answered_probe.insert(client, true);
        }
        is_probe
    }

    /// Whether a run has got probes, and has changed nothing.
    pub(super) fn is_dry_run(&self, project: &str, client: Client) -> bool {
        self.runs.has_answered_probe.get(&client) == Some(false)
            && self.of_run(project, client).is_none()
    }
}
