//! An overlay with one defect.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::ingress::IngressPlan;
use arpanet_core::overlay::{
    Announcement, AttachAddr, Attachment, NetNamespace, OverlayCapabilities, PeerSpec, PeerStatus,
};
use arpanet_core::{
    AppAddr, ContainerName, Error, ErrorKind, NodeAddr, Overlay, Result, SystemSubnet,
};
use arpanet_testkit_base::simulation::MemoryOverlay;
use async_trait::async_trait;

use self::OverlayDefect::*;
use crate::conformance::defective::Defective;

/// The defect of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OverlayDefect {
    WorksBeforeLaunch,
    ChangesAnnouncement,
    WaitsForPeers,
    KeepsAllowedIps,
    AcceptsAnyAnnouncement,
    KeepsRemovedPeers,
    NeverTimesOut,
    WaitsForUnknownPeers,
    KeepsDisabledAddresses,
    IgnoresDetach,
    FailsSecondDetach,
    SharesAddresses,
    ListsOneAddress,
    KeepsAllowedFlatAddresses,
    IgnoresStop,
    IgnoresRenaming,
    KeepsRedirects,
    KeepsRefusing,
}

/// Each defect, and the test that must detect it.
pub(crate) const DEFECTS: &[(OverlayDefect, &str)] = &[
    (WorksBeforeLaunch, "calls_fail_before_the_launch"),
    (ChangesAnnouncement, "a_second_launch_changes_nothing"),
    (WaitsForPeers, "connect_does_not_wait_for_the_peer"),
    (KeepsAllowedIps, "routes_only_allowed_ips_to_peers"),
    (AcceptsAnyAnnouncement, "rejects_invalid_announcements"),
    (KeepsRemovedPeers, "a_removed_peer_is_unreachable"),
    (NeverTimesOut, "waiting_for_a_peer_times_out"),
    (WaitsForUnknownPeers, "does_not_wait_for_unknown_peers"),
    (
        KeepsDisabledAddresses,
        "enables_and_disables_system_addresses",
    ),
    (IgnoresDetach, "a_detached_address_is_unreachable"),
    (FailsSecondDetach, "a_detached_address_is_unreachable"),
    (SharesAddresses, "rejects_the_address_of_another_container"),
    (ListsOneAddress, "a_container_can_have_several_addresses"),
    (
        KeepsAllowedFlatAddresses,
        "allowed_flat_addresses_reach_system_subnets",
    ),
    (IgnoresStop, "calls_fail_after_stop"),
    (IgnoresRenaming, "a_renamed_container_keeps_its_address"),
    (KeepsRedirects, "redirects_former_addresses"),
    (KeepsRefusing, "a_container_can_refuse_connections"),
];

#[async_trait]
impl Overlay for Defective<MemoryOverlay, OverlayDefect> {
    fn name(&self) -> &'static str {
        "defective"
    }

    fn capabilities(&self) -> OverlayCapabilities {
        self.inner.capabilities()
    }

    async fn launch(&self, membership: &Membership) -> Result<Announcement> {
        if self.has(ChangesAnnouncement) {
            self.inner.stop().await?;
        }
        self.inner.launch(membership).await
    }

    async fn connect(&self, peer: PeerSpec) -> Result<()> {
        if self.has(KeepsAllowedIps) && peer.allowed_ips.is_empty() {
            let known = self.inner.peers().await?;
            if known.iter().any(|known| known.node == peer.node) {
                return Ok(());
            }
        }
        if self.has(AcceptsAnyAnnouncement) && peer.announcement.0.len() < 8 {
            return self.inner.peers().await.map(drop);
        }
        if self.has(WaitsForPeers) {
            let node = peer.node;
            self.inner.connect(peer).await?;
            let limit = Duration::from_secs(3);
            return self.inner.wait_reachable(node, limit).await.or(Ok(()));
        }
        self.inner.connect(peer).await
    }

    async fn reconnect(&self, node: NodeAddr) -> Result<()> {
        self.inner.reconnect(node).await
    }

    async fn remove_peer(&self, node: NodeAddr) -> Result<()> {
        if self.has(KeepsRemovedPeers) {
            return self.inner.peers().await.map(drop);
        }
        self.inner.remove_peer(node).await
    }

    async fn enable_address(&self, subnet: SystemSubnet) -> Result<()> {
        self.inner.enable_address(subnet).await
    }

    async fn disable_address(&self, subnet: SystemSubnet) -> Result<()> {
        if self.has(KeepsDisabledAddresses) {
            return self.inner.peers().await.map(drop);
        }
        self.inner.disable_address(subnet).await
    }

    async fn attach(&self, attachment: &Attachment) -> Result<()> {
        let result = self.inner.attach(attachment).await;
        self.hide_error(SharesAddresses, ErrorKind::Conflict, result)
    }

    async fn detach(&self, container: &ContainerName, addr: AttachAddr) -> Result<()> {
        let attached = self.inner.attached().await?;
        if self.has(IgnoresDetach) {
            return Ok(());
        }
        if self.has(FailsSecondDetach) && !attached.contains(&(container.clone(), addr)) {
            return Err(Error::new(ErrorKind::NotFound, "not attached"));
        }
        self.inner.detach(container, addr).await
    }

    async fn reattach(&self, earlier: &ContainerName, attachment: &Attachment) -> Result<()> {
        if self.has(IgnoresRenaming) {
            return Ok(());
        }
        self.inner.reattach(earlier, attachment).await
    }

    async fn set_redirects(&self, redirects: &BTreeMap<Ipv4Addr, AppAddr>) -> Result<()> {
        if self.has(KeepsRedirects) && redirects.is_empty() {
            return Ok(());
        }
        self.inner.set_redirects(redirects).await
    }

    async fn refuse_connections(&self, namespace: &NetNamespace, refuses: bool) -> Result<()> {
        self.inner
            .refuse_connections(namespace, refuses || self.has(KeepsRefusing))
            .await
    }

    async fn set_ingress(&self, plan: &IngressPlan) -> Result<()> {
        self.inner.set_ingress(plan).await
    }

    async fn attached(&self) -> Result<Vec<(ContainerName, AttachAddr)>> {
        let mut attached = self.inner.attached().await?;
        if self.has(ListsOneAddress) {
            attached.truncate(1);
        }
        Ok(attached)
    }

    async fn allow_flat(&self, addrs: &[AppAddr]) -> Result<()> {
        if self.has(KeepsAllowedFlatAddresses) && addrs.is_empty() {
            return Ok(());
        }
        self.inner.allow_flat(addrs).await
    }

    async fn peers(&self) -> Result<Vec<PeerStatus>> {
        let result = self.inner.peers().await;
        self.hide_error(WorksBeforeLaunch, ErrorKind::Unavailable, result)
    }

    async fn wait_reachable(&self, node: NodeAddr, limit: Duration) -> Result<()> {
        match self.inner.wait_reachable(node, limit).await {
            Err(error) if self.has(NeverTimesOut) && error.kind() == ErrorKind::Timeout => {
                std::future::pending().await
            }
            Err(error) if self.has(WaitsForUnknownPeers) && error.kind() == ErrorKind::NotFound => {
                tokio::time::sleep(limit).await;
                Err(error)
            }
            result => result,
        }
    }

    async fn stop(&self) -> Result<()> {
        if self.has(IgnoresStop) {
            return Ok(());
        }
        self.inner.stop().await
    }

    async fn reset(&self) -> Result<()> {
        self.inner.reset().await
    }
}
