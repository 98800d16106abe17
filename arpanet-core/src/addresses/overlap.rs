//! Finds networks that overlap each other.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use ipnet::Ipv4Net;

use crate::AppNet;

impl AppNet {
    /// Iterates over the wider networks that contain this one.
    pub(crate) fn supernets(self) -> impl Iterator<Item = Self> {
        let wider = std::iter::successors(self.cidr().supernet(), Ipv4Net::supernet);
        wider
            .take_while(|cidr| cidr.prefix_len() >= 16)
            .filter_map(|cidr| Self::new(cidr).ok())
    }
}

/// Returns a key that overlaps `net` and differs from it.
pub(crate) fn find_overlapping<V>(nets: &BTreeMap<AppNet, V>, net: AppNet) -> Option<AppNet> {
    // Subnets follow their network in the order of the keys.
    let next = nets
        .range((Excluded(net), Unbounded))
        .next()
        .map(|(next, _)| *next);
    net.supernets()
        .find(|other| nets.contains_key(other))
        .or(next.filter(|next| next.overlaps(net)))
}
