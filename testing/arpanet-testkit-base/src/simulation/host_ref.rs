//! References to hosts and containers: `"0.1"`, a [`NodeAddr`], a [`WorldHost`], or `("0.1", "w1")`.

use super::underlay_state::HostIndex;
use super::world::{World, WorldHost};
use arpanet_core::{ContainerName, NodeAddr};

mod sealed {
    pub trait Sealed {}
}

/// Refers to a host by its node address or by a [`WorldHost`]. The host is created when its address is first used.
///
/// Text that is not a node address causes a panic.
pub trait HostRef: sealed::Sealed {
    #[doc(hidden)]
    fn host_index(&self, world: &World) -> usize;
}

impl sealed::Sealed for NodeAddr {}

impl HostRef for NodeAddr {
    fn host_index(&self, world: &World) -> HostIndex {
        world.host_index(*self)
    }
}

impl sealed::Sealed for &str {}

impl HostRef for &str {
    #[track_caller]
    fn host_index(&self, world: &World) -> HostIndex {
        match self.parse::<NodeAddr>() {
            Ok(node) => node.host_index(world),
            Err(error) => panic!("{error}"),
        }
    }
}

impl sealed::Sealed for &WorldHost {}

impl HostRef for &WorldHost {
    fn host_index(&self, _: &World) -> HostIndex {
        self.index()
    }
}

/// The source of a packet: a host, or a container on it.
pub trait PacketSource: sealed::Sealed {
    #[doc(hidden)]
    fn resolve(&self, world: &World) -> (usize, Option<ContainerName>);
}

impl<P: HostRef> PacketSource for P {
    fn resolve(&self, world: &World) -> (HostIndex, Option<ContainerName>) {
        (self.host_index(world), None)
    }
}

impl<P: HostRef> sealed::Sealed for (P, &str) {}

impl<P: HostRef> PacketSource for (P, &str) {
    #[track_caller]
    fn resolve(&self, world: &World) -> (HostIndex, Option<ContainerName>) {
        match self.1.parse() {
            Ok(container) => (self.0.host_index(world), Some(container)),
            Err(error) => panic!("{error}"),
        }
    }
}

impl<P: HostRef> sealed::Sealed for (P, &ContainerName) {}

impl<P: HostRef> PacketSource for (P, &ContainerName) {
    fn resolve(&self, world: &World) -> (HostIndex, Option<ContainerName>) {
        (self.0.host_index(world), Some(self.1.clone()))
    }
}
