//! Creates the overlay, discovery and runtime of a node, and finds its peers on the underlay.

pub(crate) mod address_families;
pub(crate) mod cluster_detection;
pub(crate) mod consul;
pub(crate) mod overlay;
pub(crate) mod peer_search;
