//! The names of earlier releases, as hidden and deprecated aliases.
//!
//! Each public module re-exports the module of the same name in this file.
//!
//! # Changes since 0.1.0 that have no alias
//!
//! - `arpanet_core::memory` is now `arpanet_testkit::simulation`. Its `Host`, `Place`, `Origin` and `Ailment` are `WorldHost`, `HostRef`, `PacketSource` and `ContainerFault`.
//! - `arpanet_core::conformance` is now `arpanet_testkit::conformance`. Each `…Rig` is a `…Harness`, and `Report` is `SuiteReport`.
//! - `admission::OwnedRanges` replaces `cluster::Deed` and `cluster::Owner`.
//! - The backend crates and `arpanet-lab` have no aliases. Use `arpanet-node`, which builds a complete node from the backends.
//!
//! A program with its own `MembershipStore` must pass the stored JSON through `arpanet_node::migration::migrate_membership`. A program that chooses the files of the backends
//! calls `arpanet_node::migration::migrate`. That function needs the files in one directory, with the names that the agent uses.
//!
//! Implementations of a trait, and calls on a concrete or generic type, need the new names of methods. Calls through a trait object still compile, with a warning that gives the new name.
//! This file lists these names.
//!
//! Rust has no aliases for fields, so rename these:
//!
//! | type | old → new |
//! | --- | --- |
//! | `Claim`, `RosterEntry` | `epoch` → `logical_time` |
//! | `ClusterEvent` | `Step { what }` → `Progress { message }`, `Trouble { what }` → `Warning { message }`, `to` → `new_owner` in `AddressLost` |
//! | `ClusterKey` | `covers` → `removal_count`, `password` → `password_key_id` |
//! | `Container` | `names` → `names_by_ip` |
//! | `DiscoveryCapabilities` | `admits` → `admission`, `turns_keys` → `key_rotation` |
//! | `Held` | `fencing` → `fencing_token` |
//! | `Holdings` | `kept` → `container_addrs` |
//! | `HostProgram` | `folders` → `mounts` |
//! | `Membership`, `Keys` | `credential` → `password_verifier`, `holdings` → `ipam` |
//! | `Membership`, `RosterEntry` | `identity` → `public_key`, `forgotten` → `removed` |
//! | `Membership`, `Situation` | `me` → `local_node` |
//! | `OverlayCapabilities` | `plug` → `container_endpoints` |
//! | `PeerSpec` | `holds` → `allowed_ips` |
//! | `Plug`, `Plugged` | `endpoint` → `id`, `link` → `name` |
//! | `Spread` | `unconfirmed` → `unacknowledged` |
//! | `Step` | `found` → `finding` |

#![allow(deprecated)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use serde::ser::{Serialize, SerializeStruct, Serializer};
use tokio::sync::broadcast;

use crate::admission::{ClusterKey, Membership, PasswordVerifier};
use crate::application::Applications;
use crate::cluster::{
    AddressPreference, CatalogSnapshot, ClusterBuilder, RemovalReport, Subsystem, SubsystemContext,
};
use crate::discovery::{DiscoveryCapabilities, Member, WriteResult};
use crate::health::{ContainerHealth, HttpResponse};
use crate::label::LabelConfig;
use crate::network::{
    EngineDifference, HostPrefix, Network, NetworkId, NetworkSettings, SubnetHold,
};
use crate::overlay::{ContainerEndpoint, EndpointLink, OverlayCapabilities, PeerSpec};
use crate::roster::MergeResult;
use crate::runtime::{
    Check, Container, ContainerSpec, HostContainerRuntime, HostContainerSpec, Pull, PullProgress,
    PullReporter, PulledImage,
};
use crate::why::{NetworkSnapshot, TraceStep};
use crate::{
    AppAddr, AppNet, Claim, Cluster, ContainerName, Discovery, EndpointId, Error, ErrorKind,
    NodeAddr, Overlay, Result, Roster, RosterEntry, ServiceName, SystemSubnet,
};

/// Hides and deprecates items. The text before each item names its replacement.
macro_rules! renamed {
    ($($new:literal $item:item)*) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", $new, "`")]
        $item
    )*};
}

// The compiler warns about type aliases, but not about re-exports. Traits, enums and unit structs need re-exports.

pub(crate) mod addr {
    renamed! { "SystemSubnet" pub use crate::addr::SystemSubnet as Plane; }
}

pub(crate) mod admission {
    renamed! {
        "AdmissionPolicy" pub use crate::admission::AdmissionPolicy as Gatekeeper;
        "ClusterKeys" pub type Keys = crate::admission::ClusterKeys;
        "DiscardingStore" pub use crate::admission::DiscardingStore as NoStore;
        "IpamState" pub type Holdings = crate::admission::IpamState;
        "PasswordVerifier" pub type Credential = crate::admission::PasswordVerifier;
    }
    #[cfg(feature = "mock")]
    pub use super::mock::MockGatekeeper;
}

pub(crate) mod application {
    renamed! {
        "the cluster endpoint" pub use crate::conventions::{INVENTORY_PREFIX, adoption_command};
    }
}

pub(crate) mod ingress {
    renamed! {
        "IngressStatus::service" pub use crate::conventions::port_owner;
    }
}

#[doc(hidden)]
#[deprecated = "these names belong to the cluster endpoint"]
pub mod replacement {
    pub use crate::conventions::{MAX_NAME_LENGTH, Suffix, parse_addresses};
}

pub(crate) mod claim {
    use std::collections::BTreeMap;
    use std::net::Ipv4Addr;

    use crate::Claim;

    /// The claims that hold their addresses, and those that have lost them.
    #[doc(hidden)]
    #[deprecated = "use `Claim::cmp_precedence`"]
    #[derive(Debug, Clone, Default, PartialEq, Eq)]
    pub struct Holders {
        winners: BTreeMap<Ipv4Addr, Claim>,
        losers: Vec<Claim>,
    }

    #[doc(hidden)]
    impl Holders {
        pub fn resolve(claims: impl IntoIterator<Item = Claim>) -> Self {
            let mut claims = Vec::from_iter(claims);
            claims.sort_by(Claim::cmp_precedence);
            let mut holders = Self::default();
            for claim in claims {
                match holders.older_than(&claim) {
                    Some(_) => holders.losers.push(claim),
                    None => _ = holders.winners.entry(claim.addr.ip()).or_insert(claim),
                }
            }
            holders.losers.sort_by_key(|claim| claim.addr);
            holders.losers.dedup();
            holders
        }

        pub fn holder(&self, ip: Ipv4Addr) -> Option<&Claim> {
            self.winners.get(&ip)
        }

        pub fn older_than(&self, claim: &Claim) -> Option<&Claim> {
            let holder = self.holder(claim.addr.ip());
            holder.filter(|holder| holder.cmp_precedence(claim).is_lt())
        }

        pub fn winners(&self) -> impl Iterator<Item = &Claim> {
            self.winners.values()
        }

        pub fn losers(&self) -> impl Iterator<Item = &Claim> {
            self.losers.iter()
        }
    }
}

pub(crate) mod cluster {
    renamed! {
        "CatalogSnapshot" pub type Catalogue = crate::cluster::CatalogSnapshot;
        "NamedNetwork" pub type Network = crate::cluster::NamedNetwork;
        "Subsystem" pub use crate::cluster::Subsystem as Facility;
        "SubsystemContext" pub type FacilityContext = crate::cluster::SubsystemContext;
    }
    #[cfg(feature = "mock")]
    pub use super::mock::MockFacility;
}

pub(crate) mod discovery {
    use crate::AppNet;

    renamed! {
        "WriteResult" pub type Spread = crate::discovery::WriteResult;
        "NameScope" pub fn heard_of(from: Option<AppNet>, instances: impl IntoIterator<Item = Option<AppNet>>) -> Option<AppNet> {
            from.filter(|_| instances.into_iter().any(|net| net == from))
        }
    }
}

pub(crate) mod health {
    renamed! { "HttpResponse" pub type HttpAnswer = crate::health::HttpResponse; }
}

pub(crate) mod kv {
    renamed! { "HeldLock" pub type Held = crate::kv::HeldLock; }
}

pub(crate) mod label {
    renamed! {
        "LabelConfig" pub type Wants = crate::label::LabelConfig;
        "parse" pub fn read(labels: &super::BTreeMap<String, String>, weave_cidr: Option<&str>) -> Wants {
            crate::label::parse(labels, weave_cidr)
        }
    }
}

pub(crate) mod overlay {
    renamed! {
        "ContainerEndpoint" pub type Plug = crate::overlay::ContainerEndpoint;
        "EndpointLink" pub type Plugged = crate::overlay::EndpointLink;
    }
}

pub(crate) mod roster {
    renamed! {
        "MergeResult" pub use crate::roster::MergeResult as Merged;
        "NodePublicKey" pub type Identity = crate::roster::NodePublicKey;
    }
}

pub(crate) mod runtime {
    renamed! {
        "HostContainerRuntime" pub use crate::runtime::HostContainerRuntime as HostEngine;
        "HostContainerSpec" pub type HostProgram = crate::runtime::HostContainerSpec;
        "ResolverConfig" pub type Resolver = crate::runtime::ResolverConfig;
    }
}

pub(crate) mod transport {
    renamed! { "DatagramTransport" pub use crate::transport::DatagramTransport as Datagrams; }
    #[cfg(feature = "mock")]
    pub use super::mock::MockDatagrams;
}

pub(crate) mod why {
    use std::net::Ipv4Addr;

    use crate::AppNet;
    use crate::discovery::Instance;

    renamed! {
        "NetworkSnapshot" pub type Situation = crate::why::NetworkSnapshot;
        "StepOutcome" pub use crate::why::StepOutcome as Outcome;
        "TraceStage" pub use crate::why::TraceStage as Stage;
        "TraceStep" pub type Step = crate::why::TraceStep;
        "trace_name" pub fn name(name: &str, from: Option<AppNet>, all: &[Instance]) -> (Vec<Step>, Option<Ipv4Addr>) {
            crate::why::trace_name(name, from, all)
        }
        "trace_packet" pub fn packet(snapshot: &Situation, from: Ipv4Addr, to: Ipv4Addr) -> Vec<Step> {
            crate::why::trace_packet(snapshot, from, to)
        }
    }
}

#[cfg(feature = "mock")]
pub(crate) mod mock {
    use crate::admission::__mock_MockAdmission_Admission as admission;
    use crate::discovery::__mock_MockDiscovery_Discovery as discovery;
    use crate::overlay::__mock_MockOverlay_Overlay as overlay;

    renamed! {
        "MockAdmissionPolicy" pub type MockGatekeeper = crate::admission::MockAdmissionPolicy;
        "MockDatagramTransport" pub type MockDatagrams = crate::transport::MockDatagramTransport;
        "MockSubsystem" pub type MockFacility = crate::cluster::MockSubsystem;
    }

    /// Forwards the expectations of renamed trait methods. mockall generates one module for each method.
    macro_rules! expectations {
        ($mock:ident, $modules:ident: $($old:ident => $new:ident, $module:ident;)*) => {
            impl crate::mock::$mock {$(
                #[doc(hidden)]
                #[deprecated = concat!("use `", stringify!($new), "`")]
                pub fn $old(&mut self) -> &mut $modules::$module::Expectation {
                    self.$new()
                }
            )*}
        };
    }

    expectations! { MockAdmission, admission:
        expect_credential => expect_create_password_verifier, __create_password_verifier;
        expect_found => expect_create_cluster, __create_cluster;
    }
    expectations! { MockDiscovery, discovery:
        expect_forget => expect_remove_member, __remove_member;
        expect_start_on_overlay => expect_start_after_overlay, __start_after_overlay;
        expect_turn_over => expect_rotate_key, __rotate_key;
    }
    expectations! { MockOverlay, overlay:
        expect_allow_wide => expect_allow_flat, __allow_flat;
        expect_expose => expect_enable_address, __enable_address;
        expect_forget => expect_remove_peer, __remove_peer;
        expect_hide => expect_disable_address, __disable_address;
        expect_nudge => expect_reconnect, __reconnect;
        expect_plug => expect_create_endpoint, __create_endpoint;
        expect_plugged => expect_container_endpoints, __container_endpoints;
        expect_unplug => expect_delete_endpoint, __delete_endpoint;
    }
}

/// Adds methods that call the method after `=>` with the same arguments.
macro_rules! methods {
    ($type:ty: $([$($qualifier:tt)*] $old:ident($this:ident: $receiver:ty $(, $argument:ident: $kind:ty)*) -> $result:ty => $new:ident $(.$await:tt)?;)*) => {
        impl $type {$(
            #[doc(hidden)]
            #[deprecated = concat!("use `", stringify!($new), "`")]
            pub $($qualifier)* $old($this: $receiver $(, $argument: $kind)*) -> $result {
                $this.$new($($argument),*)$(.$await)?
            }
        )*}
    };
}

methods! { Check:
    [fn] every(self: Self, interval: Duration) -> Self => with_interval;
    [fn] falling_after(self: Self, failures: NonZeroU32) -> Self => with_fall;
    [fn] rising_after(self: Self, passes: NonZeroU32) -> Self => with_rise;
    [fn] starting_within(self: Self, period: Duration) -> Self => with_start_period;
    [fn] within(self: Self, timeout: Duration) -> Self => with_timeout;
}
methods! { Claim: [fn] seniority(self: &Self, other: &Self) -> std::cmp::Ordering => cmp_precedence; }
methods! { Cluster:
    [fn] alive(self: &Self) -> Vec<NodeAddr> => live_nodes;
    [async fn] catalogue(self: &Self) -> Result<CatalogSnapshot> => catalog.await;
    [fn] me(self: &Self) -> NodeAddr => local_node;
    [fn] require_apart(self: &Self, net: AppNet) -> Result<()> => check_no_overlap;
    [fn] reserved(self: &Self) -> Vec<AppAddr> => reserved_addresses;
    [async fn] resign(self: &Self) -> Result<()> => decommission.await;
    [async fn] situation(self: &Self) -> Result<NetworkSnapshot> => network_snapshot.await;
    [fn] unwell(self: &Self) -> BTreeMap<Ipv4Addr, ContainerHealth> => unhealthy;
}
/// Adds methods to [`Cluster`] that call the method of [`Plumbing`](crate::cluster::Plumbing) with the same name.
macro_rules! plumbing {
    ($([$($qualifier:tt)*] $name:ident($($argument:ident: $kind:ty),*) -> $result:ty $(, $await:tt)?;)*) => {
        impl Cluster {$(
            #[doc(hidden)]
            #[deprecated = concat!("use `plumbing().", stringify!($name), "`")]
            pub $($qualifier)* $name(&self, $($argument: $kind),*) -> $result {
                self.plumbing().$name($($argument),*)$(.$await)?
            }
        )*}
    };
}

plumbing! {
    [async fn] add_network(name: &str, net: AppNet, settings: NetworkSettings) -> Result<Network>, await;
    [fn] check_new_subnet(net: AppNet) -> Result<()>;
    [fn] check_no_overlap(net: AppNet) -> Result<()>;
    [fn] check_result(name: &ContainerName) -> Option<ContainerHealth>;
    [async fn] choose_subnet() -> Result<SubnetHold>, await;
    [fn] claims_of(node: NodeAddr, name: &ContainerName) -> Vec<Claim>;
    [async fn] discard_network(id: NetworkId) -> Result<()>, await;
    [fn] engine_network(name: &str) -> Option<Network>;
    [fn] find_free_network(taken: &[AppNet]) -> Result<AppNet>;
    [fn] has_network(id: NetworkId) -> bool;
    [fn] hold_subnet(net: AppNet) -> SubnetHold;
    [fn] is_flat_address(ip: Ipv4Addr) -> bool;
    [fn] is_marked_ready(id: &str) -> bool;
    [fn] is_network_used_elsewhere(name: &str) -> bool;
    [async fn] mark_ready(name: &ContainerName, former: &[AppAddr]) -> Result<()>, await;
    [fn] network_changes() -> broadcast::Receiver<String>;
    [fn] network_id(name: &str, net: AppNet) -> Option<NetworkId>;
    [fn] network_subnets() -> Vec<AppNet>;
    [fn] nodes_in_network(name: &str) -> BTreeSet<NodeAddr>;
    [fn] prefer_addresses(addrs: Vec<AppAddr>) -> AddressPreference;
    [async fn] release(addr: AppAddr) -> Result<()>, await;
    [async fn] reserve(net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr>, await;
    [async fn] reserve_in(name: &str, net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr>, await;
    [fn] reserved_addresses() -> Vec<AppAddr>;
    [fn] retained_subnet(name: &str) -> Option<AppNet>;
    [fn] set_applications(applications: Applications) -> ();
    [fn] set_applications_with(describe: impl FnOnce() -> Applications + Send + 'static) -> ();
    [async fn] set_engine_differences(differences: &[EngineDifference]) -> Result<()>, await;
    [fn] set_hidden_containers(hidden: BTreeSet<(NodeAddr, ContainerName)>) -> ();
    [async fn] set_host_prefixes(prefixes: Vec<HostPrefix>) -> Result<()>, await;
    [fn] set_kept_networks(names: BTreeSet<String>) -> ();
    [async fn] wait_for_container(node: NodeAddr, name: &ContainerName, limit: Duration) -> bool, await;
    [async fn] wait_for_ports() -> (), await;
}

methods! { ClusterBuilder:
    [fn] facility(self: Self, subsystem: Arc<dyn Subsystem>) -> Self => subsystem;
    [fn] seed(self: Self, seed: u64) -> Self => rng_seed;
}
methods! { ClusterKey:
    [const fn] covering(self: Self, removal_count: u64) -> Self => with_removal_count;
    [const fn] rank(self: &Self) -> (u64, u32) => precedence;
    [const fn] with_password(self: Self, id: u32) -> Self => with_password_key_id;
}
methods! { DiscoveryCapabilities: [const fn] with_turning_keys(self: Self) -> Self => with_key_rotation; }
methods! { HostContainerSpec: [fn] folder(self: Self, directory: impl Into<std::path::PathBuf>) -> Self => mount; }
methods! { LabelConfig: [fn] put_into(self: Self, spec: &mut ContainerSpec) -> Vec<String> => apply_to; }
methods! { Member: [fn] at(self: Self, endpoint: Option<SocketAddr>) -> Self => with_endpoint; }
methods! { Membership: [fn] with_credential(self: Self, verifier: Option<PasswordVerifier>) -> Self => with_password_verifier; }
methods! { NetworkSnapshot: [fn] hold(self: &mut Self, addr: AppAddr, node: NodeAddr, container: ContainerName) -> () => add_container; }
methods! { NodeAddr: [const fn] in_plane(self: Self, subnet: SystemSubnet) -> Ipv4Addr => in_subnet; }
methods! { OverlayCapabilities: [const fn] without_plug(self: Self) -> Self => without_container_endpoints; }
methods! { PeerSpec: [fn] holding(self: Self, allowed_ips: Vec<AppAddr>) -> Self => with_allowed_ips; }
methods! { Pull: [async fn] done(self: Self) -> Result<PulledImage> => finish.await; }
methods! { PullReporter: [fn] tell(self: &Self, progress: PullProgress) -> () => report; }
methods! { Roster:
    [fn] departures(self: &Self) -> u64 => removal_count;
    [fn] forget(self: &mut Self, node: NodeAddr) -> Option<&RosterEntry> => remove;
    [fn] locate(self: &mut Self, node: NodeAddr, endpoint: SocketAddr) -> () => set_endpoint;
}
methods! { RosterEntry: [fn] at(self: Self, endpoint: Option<SocketAddr>) -> Self => with_endpoint; }
methods! { SubsystemContext: [fn] trouble(self: &Self, message: impl Into<String>) -> () => warn; }

// Callers of trait objects keep these methods. An implementation must use the new names.
methods! { dyn crate::admission::Admission:
    [async fn] credential(self: &Self, password: &crate::admission::Password) -> Result<PasswordVerifier> => create_password_verifier.await;
    [async fn] found(self: &Self, password: &crate::admission::Password, node: &crate::admission::NodeInfo) -> Result<Membership> => create_cluster.await;
}
methods! { dyn Discovery:
    [async fn] forget(self: &Self, node: NodeAddr) -> Result<()> => remove_member.await;
    [async fn] start_on_overlay(self: &Self, resuming: bool) -> Result<()> => start_after_overlay.await;
    [async fn] turn_over(self: &Self, verifier: Option<PasswordVerifier>) -> Result<WriteResult> => rotate_key.await;
}
methods! { dyn HostContainerRuntime: [async fn] words(self: &Self, name: &str) -> Result<String> => recent_output.await; }
methods! { dyn Overlay:
    [async fn] allow_wide(self: &Self, addrs: &[AppAddr]) -> Result<()> => allow_flat.await;
    [async fn] expose(self: &Self, subnet: SystemSubnet) -> Result<()> => enable_address.await;
    [async fn] forget(self: &Self, node: NodeAddr) -> Result<()> => remove_peer.await;
    [async fn] hide(self: &Self, subnet: SystemSubnet) -> Result<()> => disable_address.await;
    [async fn] nudge(self: &Self, node: NodeAddr) -> Result<()> => reconnect.await;
    [async fn] plug(self: &Self, endpoint: &ContainerEndpoint) -> Result<EndpointLink> => create_endpoint.await;
    [async fn] plugged(self: &Self) -> Result<Vec<(EndpointId, AppAddr)>> => container_endpoints.await;
    [async fn] unplug(self: &Self, endpoint: &EndpointId) -> Result<()> => delete_endpoint.await;
}

impl Check {
    renamed! {
        "DEFAULT_FALL" pub const FALL: NonZeroU32 = Self::DEFAULT_FALL;
        "DEFAULT_INTERVAL" pub const INTERVAL: Duration = Self::DEFAULT_INTERVAL;
        "DEFAULT_RISE" pub const RISE: NonZeroU32 = Self::DEFAULT_RISE;
        "DEFAULT_START_PERIOD" pub const START_PERIOD: Duration = Self::DEFAULT_START_PERIOD;
        "DEFAULT_TIMEOUT" pub const TIMEOUT: Duration = Self::DEFAULT_TIMEOUT;
    }
}

impl Cluster {
    renamed! {
        "container_addresses" pub fn addresses(container: &Container) -> Vec<AppAddr> {
            Self::container_addresses(container)
        }
        "find_free_network" pub fn free_network(&self) -> Result<AppNet> {
            self.find_free_network(&[])
        }
        "network_snapshot" pub fn require_unused_elsewhere(&self, net: AppNet) -> Result<()> {
            let Some(Claim { container, node, .. }) = self.remote_claim_in(net) else {
                return Ok(());
            };
            let message = format!("the network {net} is used by {container} on node {node}");
            Err(Error::new(ErrorKind::Conflict, message).with_hint("remove that container first"))
        }
    }
}

impl Container {
    renamed! {
        "names_by_ip" pub fn known_as(mut self, ip: Ipv4Addr, names: impl IntoIterator<Item = ServiceName>) -> Self {
            let known = self.names_by_ip.entry(ip).or_default();
            known.extend(names.into_iter().map(crate::HostName::from));
            known.sort();
            known.dedup();
            self
        }
    }
}

impl Error {
    renamed! { "sanitize" pub fn words(output: &str) -> String { Self::sanitize(output) } }
}

impl HttpResponse {
    renamed! { "MAX_BODY_BYTES" pub const BODY: usize = Self::MAX_BODY_BYTES; }
}

// Constants also work in patterns.
#[allow(non_upper_case_globals)]
impl MergeResult {
    renamed! {
        "Applied" pub const Taken: Self = Self::Applied;
        "Superseded" pub const Refused: Self = Self::Superseded;
        "Unchanged" pub const Known: Self = Self::Unchanged;
    }
}

impl PasswordVerifier {
    renamed! { "MAX_BYTES" pub const MAX: usize = Self::MAX_BYTES; }
}

impl SystemSubnet {
    renamed! { "containing" pub const fn of(ip: Ipv4Addr) -> Option<Self> { Self::containing(ip) } }
}

impl WriteResult {
    renamed! {
        "unacknowledged_by" pub const fn unconfirmed_by(nodes: BTreeSet<NodeAddr>) -> Self {
            Self::unacknowledged_by(nodes)
        }
    }
}

// The HTTP API sends renamed fields under both names.

impl Serialize for RemovalReport {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            key_rotated,
            already_removed,
            rotation_pending,
        } = self;
        let mut object = serializer.serialize_struct("RemovalReport", 4)?;
        object.serialize_field("key_rotated", key_rotated)?;
        object.serialize_field("already_removed", already_removed)?;
        object.serialize_field("rotation_pending", rotation_pending)?;
        object.serialize_field("rekeyed", key_rotated)?;
        object.end()
    }
}

impl Serialize for TraceStep {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            stage,
            outcome,
            finding,
            hint,
        } = self;
        let mut object =
            serializer.serialize_struct("TraceStep", 4 + usize::from(hint.is_some()))?;
        object.serialize_field("stage", stage)?;
        object.serialize_field("outcome", outcome)?;
        object.serialize_field("finding", finding)?;
        if hint.is_some() {
            object.serialize_field("hint", hint)?;
        }
        object.serialize_field("found", finding)?;
        object.end()
    }
}
