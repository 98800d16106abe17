//! Applies [`host_policy`] and [`leak_guard`] to the host.
//!
//! The undo log has the link, the address, the permanent routes and the rules. The routes of claimed prefixes and the guard change
//! with the cluster's networks, which must not wait for the disk. [`undo_host_changes`] finds them by their table instead.

use std::fs;
use std::net::IpAddr;

use arpanet_core::addr::is_application;
use arpanet_core::blocking::run_blocking;
use arpanet_core::network::HostPrefix;
use arpanet_core::overlay::PeerSpec;
use arpanet_core::{AppNet, Error, ErrorKind, Result};
use arpanet_netlink::nftables::Table;
use arpanet_netlink::{HostDestination, HostSnapshot, Netlink, RecordedChange, Route, UndoLog};

use crate::claims::PeerHost;
use crate::router::{HOST_LINK, Router};
use crate::routing_policy::removed_and_added;
use crate::routing_state::RoutingState;
use crate::{host_policy, ingress, leak_guard};

/// Removes all changes of routers from the host: those in the undo log, their routing tables, and their firewall rules. A second
/// call does nothing.
///
/// # Errors
/// The first error of netlink or the undo log, after all steps were tried.
pub async fn undo_host_changes(undo_log: &UndoLog, host: &Netlink) -> Result<()> {
    let undone = undo_log.undo_all().await;
    let deleted = async {
        let mut routes = host.routes().await?;
        routes.retain(host_policy::is_claim_route);
        host.delete_routes(&routes).await
    };
    let deleted = deleted.await;
    let namespace = host.namespace().clone();
    let unguarded = run_blocking(move || {
        let empty = Table::new(leak_guard::TABLE_NAME);
        let unguarded = match empty.delete(&namespace) {
            // A kernel without nftables has no table to delete, and cannot list one.
            Err(_) if empty.is_installed(&namespace).unwrap_or(true) => Ok(()),
            result => result,
        };
        unguarded.and(ingress::remove_from_host(&namespace))
    });
    undone.and(deleted).and(unguarded.await)
}

/// Whether a change concerns routing rules.
pub(crate) const fn is_rule(change: &RecordedChange) -> bool {
    matches!(
        change,
        RecordedChange::AddRule(_) | RecordedChange::DeclareRulesWithin(_)
    )
}

impl Router {
    /// Records the underlay address and the plugins of a peer. They take effect with the next [`set_peer`](Self::set_peer).
    pub(crate) async fn describe_peer(&self, peer: &PeerSpec) {
        let host = PeerHost {
            ip: peer.endpoint.map(|endpoint| endpoint.ip().to_canonical()),
            plugins: peer.plugins.clone(),
        };
        self.state
            .lock()
            .await
            .claim_inputs
            .peers
            .insert(peer.node, host);
    }

    pub(crate) async fn set_networks_and_resolvers(
        &self,
        networks: Vec<AppNet>,
        resolvers: Vec<IpAddr>,
    ) -> Result<()> {
        let networks = networks.into_iter().collect();
        let mut state = self.state.lock().await;
        let inputs = &state.claim_inputs;
        if (&inputs.networks, &inputs.resolvers) == (&networks, &resolvers) && !state.is_syncing {
            return Ok(());
        }
        state.claim_inputs.networks = networks;
        state.claim_inputs.resolvers = resolvers;
        self.sync_kernel(&mut state).await
    }

    /// See [`RoutedOverlay::host_prefixes`](crate::RoutedOverlay::host_prefixes).
    pub(crate) async fn host_prefixes(&self) -> Vec<HostPrefix> {
        let state = self.state.lock().await;
        let inputs = &state.claim_inputs;
        let resolvers = inputs.resolvers.iter().copied();
        let resolvers = resolvers.filter_map(HostDestination::resolver);
        let all = inputs.destinations.iter().cloned().chain(resolvers);
        all.filter(|used| is_application(used.prefix().network()))
            .map(|used| HostPrefix::new(used.prefix(), used.description()))
            .collect()
    }

    /// See [`RoutedOverlay::host_problems`](crate::RoutedOverlay::host_problems).
    pub(crate) async fn host_problems(&self) -> Result<Vec<Error>> {
        let mut state = self.state.lock().await;
        let host = self.host_net.snapshot().await?;
        state.claim_inputs.destinations = HostDestination::of_host(&host, &[HOST_LINK]);
        let conflicts = state.conflicts(self.node, &self.config.networks);
        let mut problems: Vec<Error> = conflicts.into_iter().map(Error::from).collect();
        problems.extend(host_policy::diverting_rule(&host).map(|rule| {
            let message = format!(
                "the rule \"{rule}\" precedes those of arpanet2 and diverts packets for the overlay, so they are dropped"
            );
            Error::new(ErrorKind::Unavailable, message)
                .with_hint("give that rule a priority of 20 or more")
        }));
        problems.extend(state.guard_error.as_ref().map(|cause| {
            let message = format!(
                "packets for the overlay can leave unencrypted if another program diverts them: {cause}"
            );
            Error::new(ErrorKind::Unsupported, message)
                .with_hint("use Linux 5.1 or later, and load the module nf_tables")
        }));
        Ok(problems)
    }

    /// Adapts the claimed prefixes, the guard and the rules to the host's network. Adds new rules before it deletes old ones.
    pub(crate) async fn sync_host(
        &self,
        state: &mut RoutingState,
        host: &HostSnapshot,
    ) -> Result<()> {
        state.claim_inputs.destinations = HostDestination::of_host(host, &[HOST_LINK]);
        let routes = host
            .routes
            .iter()
            .filter(|route| host_policy::is_claim_route(route));
        state.installed_claim_routes = routes.cloned().collect();
        self.sync_kernel(state).await?;
        self.sync_guard(state).await;

        let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        let max_user = host_policy::max_user_id(&uid_map);
        let first = host_policy::first_priority(&host.rules);
        let mut rules = host_policy::host_rules(&self.config, self.node, max_user, first);
        rules.extend(
            state
                .has_ingress_rule
                .then(|| host_policy::ingress_rule(first)),
        );
        let rules: Vec<_> = rules.into_iter().map(RecordedChange::AddRule).collect();
        let missing = rules.iter().filter(|rule| host.lacks(rule)).cloned();
        self.undo_log.apply_all(missing.collect::<Vec<_>>()).await?;
        for change in self.undo_log.active_changes().await.iter().rev() {
            if is_rule(change) && !rules.contains(change) {
                self.undo_log.undo(change).await?;
            }
        }
        Ok(())
    }

    /// Routes the claimed prefixes to the router, on the host and in containers.
    pub(crate) async fn sync_claims(&self, state: &mut RoutingState) -> Result<()> {
        let claims = state.claims(self.node);
        let routes = claims
            .all
            .iter()
            .flat_map(|prefix| host_policy::claim_routes(self.node, *prefix));
        let routes: Vec<Route> = routes.collect();
        let (mut old, new) = removed_and_added(&state.installed_claim_routes, &routes);
        // Deleting a route that was just replaced could delete its replacement.
        old.retain(|old| claims.all.binary_search(&old.destination).is_err());
        self.host_net.set_routes(&new).await?;
        self.host_net.delete_routes(&old).await?;
        state.installed_claim_routes = routes;
        self.update_container_routes(state, &claims).await?;
        state.claims = claims;
        Ok(())
    }

    /// Installs the guard if it is missing or outdated. The node also runs without it.
    ///
    /// A transaction takes milliseconds, so attachments do not wait for it: their new routes cause a repair, which calls this.
    async fn sync_guard(&self, state: &mut RoutingState) {
        let is_current = state.guarded.take().as_ref() == Some(&state.claims.all);
        let table = leak_guard::table(&self.config, self.node, &state.claims.all);
        let host = self.host_net.namespace().clone();
        let result =
            self.table_updates
                .run(move || match is_current && table.is_installed(&host)? {
                    true => Ok(()),
                    false => table.install(&host),
                });
        let error = result.await.err().map(|error| error.message_with_causes());
        match &error {
            None => state.guarded = Some(state.claims.all.clone()),
            Some(cause) if state.guard_error.is_none() => {
                tracing::warn!(
                    cause,
                    "packets for the overlay are not dropped on other links"
                );
            }
            Some(_) => {}
        }
        state.guard_error = error;
    }

    /// Waits until a cancelled repair can no longer change nftables.
    pub(crate) async fn finish_guard_update(&self) {
        let _ = self.table_updates.run(|| Ok(())).await;
    }
}
