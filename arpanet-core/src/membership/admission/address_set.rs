//! A set of addresses of one /16, with a text form of limited length.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use ipnet::Ipv4Net;
use rangemap::RangeInclusiveSet;

use crate::addr::serde_through_string;
use crate::{AppNet, Error, ErrorKind, Result};

/// Length of a bitmap of 65,536 addresses in base64.
const BITMAP_CHARS: usize = 10_923;

/// Prefix of the text form of a bitmap.
const BITMAP_PREFIX: char = '#';

/// Returns the /16 that contains a network.
pub(crate) fn block_of(net: AppNet) -> AppNet {
    let block = Ipv4Net::new_assert(net.cidr().network(), 16).trunc();
    AppNet::new(block).unwrap_or(net)
}

/// Returns the offset of an address in its /16.
pub(crate) fn offset(ip: Ipv4Addr) -> u16 {
    let [_, _, high, low] = ip.octets();
    u16::from_be_bytes([high, low])
}

/// Returns the address at an offset of a /16.
pub(crate) fn address_at(block: AppNet, offset: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(block.cidr().network()) | u32::from(offset))
}

/// Addresses of one /16, stored as offsets.
///
/// The text form lists runs (`2-255,300`), or is a bitmap if that is shorter. It has at most 10,924 characters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressSet(
    /// Shared, so that unchanged sets are cloned and compared in constant time.
    Arc<RangeInclusiveSet<u16>>,
);

impl AddressSet {
    pub(crate) fn full() -> Self {
        Self::from_iter([(0, u16::MAX)])
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, first: u16, last: u16) {
        Arc::make_mut(&mut self.0).insert(first..=last);
    }

    pub(crate) fn remove(&mut self, first: u16, last: u16) {
        Arc::make_mut(&mut self.0).remove(first..=last);
    }

    /// Iterates over the runs between two offsets, both inclusive.
    pub(crate) fn runs_within(&self, first: u16, last: u16) -> impl Iterator<Item = (u16, u16)> {
        let runs = self.0.overlapping(first..=last);
        runs.map(move |run| (first.max(*run.start()), last.min(*run.end())))
    }

    /// Iterates over the runs in ascending order.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u16, u16)> {
        self.0.iter().map(|run| (*run.start(), *run.end()))
    }

    /// Returns all addresses of the /16 that are not in this set.
    pub(crate) fn complement(&self) -> Self {
        Self(Arc::new(self.0.gaps(&(0..=u16::MAX)).collect()))
    }

    pub(crate) fn intersection(&self, other: &Self) -> Self {
        Self(Arc::new(&*self.0 & &*other.0))
    }
}

/// Returns the union of the runs, which can be in any order.
impl FromIterator<(u16, u16)> for AddressSet {
    fn from_iter<I: IntoIterator<Item = (u16, u16)>>(runs: I) -> Self {
        Self(Arc::new(
            runs.into_iter().map(|(first, last)| first..=last).collect(),
        ))
    }
}

impl fmt::Display for AddressSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let runs = self.runs().map(|(first, last)| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        });
        let listed = runs.collect::<Vec<_>>().join(",");
        if listed.len() <= BITMAP_CHARS {
            return f.write_str(&listed);
        }
        let mut bits = vec![0u8; 8_192];
        for at in self.runs().flat_map(|(first, last)| first..=last) {
            bits[usize::from(at / 8)] |= 1 << (at % 8);
        }
        write!(f, "{BITMAP_PREFIX}{}", BASE64_STANDARD_NO_PAD.encode(bits))
    }
}

fn parse_error() -> Error {
    let message = "invalid address set: expected runs of offsets, such as 2-255,300";
    Error::new(ErrorKind::InvalidInput, message)
}

impl FromStr for AddressSet {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some(bits) = text.strip_prefix(BITMAP_PREFIX) {
            let bits = BASE64_STANDARD_NO_PAD.decode(bits);
            let bits = bits.ok().filter(|bits| bits.len() == 8_192);
            let bits = bits.ok_or_else(parse_error)?;
            let is_set = |at: &u16| bits[usize::from(at / 8)] & (1 << (at % 8)) != 0;
            return Ok((0..=u16::MAX).filter(is_set).map(|at| (at, at)).collect());
        }
        let run = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let run: (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
            (run.0 <= run.1).then_some(run)
        };
        let parts = text.split(',').filter(|_| !text.is_empty());
        parts
            .map(|part| run(part).ok_or_else(parse_error))
            .collect()
    }
}

serde_through_string!(AddressSet);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn listed(set: &AddressSet) -> BTreeSet<u16> {
        set.runs().flat_map(|(first, last)| first..=last).collect()
    }

    fn edge() -> impl Strategy<Value = u16> {
        prop_oneof![0..60u16, u16::MAX - 60..=u16::MAX]
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_set(
            steps in prop::collection::vec((any::<bool>(), edge(), 0..20u16), 0..30),
            window in (edge(), edge()),
        ) {
            let (mut set, mut plain) = (AddressSet::default(), BTreeSet::new());
            for (insert, first, more) in steps {
                let last = first.saturating_add(more);
                if insert {
                    set.insert(first, last);
                    plain.extend(first..=last);
                } else {
                    set.remove(first, last);
                    plain.retain(|at| !(first..=last).contains(at));
                }
                prop_assert_eq!(&listed(&set), &plain);
            }
            prop_assert_eq!(set.to_string().parse::<AddressSet>().unwrap(), set.clone());
            prop_assert_eq!(set.complement().complement(), set.clone());
            prop_assert!(set.intersection(&set.complement()).is_empty());
            prop_assert_eq!(set.intersection(&AddressSet::full()), set.clone());
            let (first, last) = (window.0.min(window.1), window.0.max(window.1));
            let within: BTreeSet<u16> = set.runs_within(first, last).flat_map(|(a, b)| a..=b).collect();
            prop_assert_eq!(within, plain.range(first..=last).copied().collect());
        }
    }

    #[test]
    fn text_length_is_limited() {
        let every = |step: usize| -> AddressSet {
            let all = (0..=u16::MAX).step_by(step);
            all.map(|at| (at, at)).collect()
        };
        for set in [
            every(1),
            every(2),
            every(3),
            every(30),
            every(2).complement(),
        ] {
            let text = set.to_string();
            assert!(text.len() <= BITMAP_CHARS + 1, "{}", text.len());
            assert_eq!(text.parse::<AddressSet>().unwrap(), set);
        }
        assert_eq!(AddressSet::full().to_string(), "0-65535");
        for bad in ["5-2", "x", "1,,2", "#AAAA", "70000"] {
            assert!(bad.parse::<AddressSet>().is_err(), "{bad}");
        }
    }
}
