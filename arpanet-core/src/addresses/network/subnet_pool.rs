//! The addresses from which networks without a subnet get theirs.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::addr::is_application;
use crate::{AppNet, Error, ErrorKind, Result};

/// The addresses from which networks without a subnet get theirs, and the size of these subnets.
///
/// The default has 6,144 subnets with a prefix of /22, in 10.64.0.0/10 and 10.32.0.0/11. All nodes of a cluster need the same prefix
/// length. Otherwise, two nodes can choose overlapping subnets at the same time.
///
/// ```
/// use arpanet_core::network::SubnetPool;
/// let pool = SubnetPool::new(vec!["10.200.0.0/15".parse()?], 24)?;
/// assert_eq!(pool.capacity(), 512);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubnetPool {
    ranges: Vec<Ipv4Net>,
    prefix_len: u8,
}

impl Default for SubnetPool {
    fn default() -> Self {
        let range = |octet, prefix| Ipv4Net::new_assert(Ipv4Addr::new(10, octet, 0, 0), prefix);
        Self {
            ranges: vec![range(64, 10), range(32, 11)],
            prefix_len: 22,
        }
    }
}

impl SubnetPool {
    /// Creates a pool. Nodes use its ranges in the given order.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for a prefix length outside of 16 to 29, and without a range. The same for ranges that overlap,
    /// are smaller than a subnet, or are not within 10.0.0.0 to 10.240.255.255.
    pub fn new(ranges: Vec<Ipv4Net>, prefix_len: u8) -> Result<Self> {
        let invalid = |message: String, hint: String| {
            Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint))
        };
        if !(16..=29).contains(&prefix_len) {
            return invalid(
                format!("subnet_size is {prefix_len}, and must be from 16 to 29"),
                "it is a prefix length: 24 gives each network 253 addresses".to_owned(),
            );
        }
        let example = "use ranges within 10.0.0.0 to 10.240.255.255, such as 10.64.0.0/10";
        if ranges.is_empty() {
            return invalid("subnet_pool is empty".to_owned(), example.to_owned());
        }
        for (index, range) in ranges.iter().enumerate() {
            let overlaps = |other: &&Ipv4Net| other.contains(range) || range.contains(*other);
            let (problem, hint) = if range.trunc() != *range {
                (
                    "has host bits that are not zero".to_owned(),
                    format!("did you mean {}?", range.trunc()),
                )
            } else if !is_application(range.network()) || !is_application(range.broadcast()) {
                (
                    "is outside of the addresses for applications".to_owned(),
                    example.to_owned(),
                )
            } else if range.prefix_len() > prefix_len {
                (
                    format!("is smaller than one subnet of /{prefix_len}"),
                    "use a larger range, or a greater subnet_size".to_owned(),
                )
            } else if let Some(other) = ranges[..index].iter().find(overlaps) {
                (format!("overlaps {other}"), "remove one of them".to_owned())
            } else {
                continue;
            };
            return invalid(format!("{range} in subnet_pool {problem}"), hint);
        }
        Ok(Self { ranges, prefix_len })
    }

    /// Returns the ranges.
    #[must_use]
    pub fn ranges(&self) -> &[Ipv4Net] {
        &self.ranges
    }

    /// Returns the prefix length of the subnets.
    #[must_use]
    pub const fn prefix_len(&self) -> u8 {
        self.prefix_len
    }

    /// Returns the number of subnets, including those in use.
    #[must_use]
    pub fn capacity(&self) -> usize {
        let count = |range: &Ipv4Net| 1usize << (self.prefix_len - range.prefix_len());
        self.ranges.iter().map(count).sum()
    }

    /// Returns the [part](Self::parts) that contains a subnet.
    pub(crate) fn part_of(&self, net: AppNet) -> Option<AppNet> {
        let range = self
            .ranges
            .iter()
            .find(|range| range.contains(&net.cidr()))?;
        let part = Ipv4Net::new(net.cidr().network(), range.prefix_len().max(16)).ok()?;
        AppNet::new(part.trunc()).ok()
    }

    /// Iterates over the ranges, divided into parts of at most a /16.
    pub(crate) fn parts(&self) -> impl Iterator<Item = AppNet> {
        let parts = |range: &Ipv4Net| range.subnets(range.prefix_len().max(16));
        let parts = self.ranges.iter().flat_map(parts).flatten();
        parts.filter_map(|part| AppNet::new(part).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_setting_and_the_cause_of_an_invalid_pool() {
        for (ranges, size, expected) in [
            ("10.64.0.0/10", 15, "subnet_size is 15"),
            ("10.64.0.0/10", 30, "subnet_size is 30"),
            ("", 24, "subnet_pool is empty"),
            ("10.64.0.1/16", 24, "host bits"),
            ("10.0.0.0/8", 24, "outside"),
            ("172.20.0.0/16", 24, "outside"),
            ("10.64.0.0/24", 22, "smaller than one subnet"),
            ("10.64.0.0/16 10.64.0.0/10", 24, "overlaps 10.64.0.0/16"),
        ] {
            let ranges = ranges.split_whitespace().map(|text| text.parse().unwrap());
            let error = SubnetPool::new(ranges.collect(), size).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
