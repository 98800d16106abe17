//! A simulated cluster: in-memory implementations of all backends. The module of this name in `arpanet-testkit` has the introduction.

mod admission;
mod calls;
mod clusters;
mod containers;
mod discovery;
mod discovery_process;
mod election;
mod faults;
mod host_ref;
mod images;
mod key_value;
mod keys;
mod observe;
mod overlay;
mod packet_trace;
mod prober;
mod replication;
mod router;
mod runtime;
mod state;
mod test_image;
mod underlay;
mod underlay_state;
mod world;

pub use self::admission::{MemoryAdmission, MemoryStore};
pub use self::calls::MemoryCalls;
pub use self::discovery::MemoryDiscovery;
pub use self::host_ref::{HostRef, PacketSource};
pub use self::key_value::MemoryKeyValue;
pub use self::overlay::MemoryOverlay;
pub use self::prober::{ContainerFault, MemoryProber};
pub use self::runtime::MemoryRuntime;
pub use self::test_image::TestImage;
pub use self::world::{World, WorldHost};
