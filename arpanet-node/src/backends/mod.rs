//! Creates the overlay, discovery and runtime of a node, and finds its peers on the underlay.

pub(crate) mod address_families;
pub(crate) mod cluster_detection;
#[cfg_attr(not(feature = "consul"), path = "without_consul.rs")]
pub(crate) mod consul;
pub(crate) mod host_network;
pub(crate) mod overlay;
pub(crate) mod peer_search;
pub(crate) mod relays;
pub(crate) mod runtime;

#[cfg(not(all(feature = "consul", feature = "weave")))]
fn missing_feature(name: &str) -> arpanet_core::Error {
    let message = format!("this program was built without {name}");
    arpanet_core::Error::new(arpanet_core::ErrorKind::Unsupported, message).with_hint(format!(
        "enable the feature {name} of arpanet-node, or use arpanet2"
    ))
}
