//! Tests of the conformance suite for overlays.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use arpanet_core::admission::Membership;
use arpanet_core::overlay::{Attachment, NetNamespace, OverlayCapabilities};
use arpanet_core::{ErrorKind, NodeAddr, Overlay};
use arpanet_testkit_base::conformance::{
    self, OverlayHarness, PingResult, PingSource, SuiteReport,
};
use arpanet_testkit_base::simulation::World;
use async_trait::async_trait;

use crate::conformance::defective::{Defective, assert_detected};
use crate::conformance::defective_overlay::{DEFECTS, OverlayDefect};

const ALL_FEATURES: OverlayCapabilities = OverlayCapabilities::all()
    .without_container_endpoints()
    .with_published_ports()
    .with_redirects();

struct SimulatedOverlay {
    world: World,
    memberships: Vec<Membership>,
    capabilities: OverlayCapabilities,
    defect: Option<OverlayDefect>,
}

impl SimulatedOverlay {
    async fn new(capabilities: OverlayCapabilities, defect: Option<OverlayDefect>) -> Self {
        let world = World::new(1);
        let memberships = world.memberships(3).await.unwrap();
        Self {
            world,
            memberships,
            capabilities,
            defect,
        }
    }

    fn node(&self, node: usize) -> NodeAddr {
        self.memberships[node].local_node.node
    }
}

#[async_trait]
impl OverlayHarness for SimulatedOverlay {
    fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    fn overlay(&self, node: usize) -> Arc<dyn Overlay> {
        let overlay = self.world.overlay(self.node(node));
        let inner = overlay.with_capabilities(self.capabilities);
        match self.defect {
            Some(defect) => Arc::new(Defective { inner, defect }),
            None => Arc::new(inner),
        }
    }

    fn endpoint(&self, node: usize) -> Option<SocketAddr> {
        Some(self.world.endpoint(self.node(node)))
    }

    async fn ping(&self, from: PingSource<'_>, to: Ipv4Addr) -> PingResult {
        let answer = match from {
            PingSource::Host(node) => self.world.ping(self.node(node), to).await,
            PingSource::Container(node, attachment) => {
                let from = (self.node(node), &attachment.container);
                self.world.ping(from, to).await
            }
            _ => unreachable!("no other origins are known"),
        };
        match answer.map_err(|error| error.kind()) {
            Ok(_) => PingResult::Answered,
            Err(ErrorKind::PermissionDenied | ErrorKind::NotFound) => PingResult::Rejected,
            Err(_) => PingResult::TimedOut,
        }
    }

    fn can_connect(&self) -> bool {
        true
    }

    async fn connects(
        &self,
        client: (usize, &Attachment),
        ip: Ipv4Addr,
        server: (usize, &Attachment),
    ) -> bool {
        let overlay = |node| self.world.overlay(self.node(node));
        let ip = overlay(client.0)
            .redirects()
            .get(&ip)
            .map_or(ip, |target| target.ip());
        ip == server.1.addr.ip(self.node(server.0))
            && !overlay(server.0).refuses_connections(&server.1.namespace)
            && self
                .ping(PingSource::Container(client.0, client.1), ip)
                .await
                == PingResult::Answered
    }

    fn can_crash(&self) -> bool {
        true
    }

    async fn crash(&self, node: usize) {
        self.world.kill_agent(self.node(node));
    }

    fn can_cut(&self) -> bool {
        true
    }

    async fn cut(&self, node: usize) {
        self.world.cut(self.node(node));
    }

    async fn heal(&self, node: usize) {
        self.world.heal(self.node(node));
    }

    async fn namespace(&self, node: usize) -> Option<NetNamespace> {
        Some(self.world.namespace(self.node(node)))
    }

    async fn remove_namespace(&self, node: usize, namespace: &NetNamespace) {
        self.world.remove_namespace(self.node(node), namespace);
    }

    fn host_namespace(&self, _: usize) -> Option<NetNamespace> {
        Some(NetNamespace::Simulated(0))
    }
}

async fn report(capabilities: OverlayCapabilities, defect: Option<OverlayDefect>) -> SuiteReport {
    conformance::overlay(|| SimulatedOverlay::new(capabilities, defect)).await
}

#[tokio::test(start_paused = true)]
async fn simulation_passes_the_suite() {
    let report = report(ALL_FEATURES, None).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    let expected = [
        "missing_attach_returns_unsupported",
        "creates_and_deletes_an_endpoint",
        "rejects_an_endpoint_with_a_used_address",
    ];
    assert_eq!(skipped, expected);
    assert!(report.tests().len() > 30);
}

#[tokio::test(start_paused = true)]
async fn skips_and_reports_unsupported_features() {
    let report = report(OverlayCapabilities::all().without_attach(), None).await;
    report.assert_passed();
    let skipped: Vec<&str> = report.skipped().map(|test| test.name()).collect();
    assert!(
        skipped.contains(&"an_attached_address_is_reachable"),
        "{report}"
    );
    assert!(!skipped.contains(&"missing_attach_returns_unsupported"));
}

#[tokio::test(start_paused = true)]
async fn detects_every_defect() {
    assert_detected(DEFECTS, |defect| report(ALL_FEATURES, Some(defect))).await;
}
