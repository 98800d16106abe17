//! Decides which containers get traffic, and at which addresses.
//!
//! [`Traffic`] derives the claims and instances of this host's containers. [`Redirects`] and [`LostAddresses`] serve the clients that
//! still use the address of a container that is gone.

mod desired_state;
mod lost_addresses;
mod redirects;
mod registrations;
mod status;

pub(crate) use self::desired_state::{DesiredContainer, container_of, is_instance_of, names_at};
pub(crate) use self::lost_addresses::LostAddresses;
pub(crate) use self::redirects::Redirects;
pub(crate) use self::registrations::Registrations;
pub(crate) use self::status::Traffic;
pub use self::status::{ClusterContainers, ContainerStatus};

#[cfg(test)]
mod tests;
