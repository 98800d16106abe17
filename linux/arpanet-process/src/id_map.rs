//! Maps the users and groups of a container to those of its host (user_namespaces(7)).

use std::collections::BTreeSet;
use std::fs;

/// Number of ids of a container, from 0 to 65,535.
const RANGE_SIZE: u32 = 1 << 16;
/// First id that systemd reserves for containers (<https://systemd.io/UIDS-GIDS>). No user of a host has such an id.
const FIRST_HOST_ID: u32 = 524_288;
const RANGE_COUNT: u32 = (1_879_048_191 - FIRST_HOST_ID) / RANGE_SIZE;

/// Chooses an unused range by a random number, and returns its first id.
pub(crate) fn choose_range(random: u32, used: &BTreeSet<u32>) -> u32 {
    let range =
        |step: u32| FIRST_HOST_ID + (random % RANGE_COUNT + step) % RANGE_COUNT * RANGE_SIZE;
    let free = (0..RANGE_COUNT)
        .map(range)
        .find(|first| !used.contains(first));
    // If a host has more than 28,663 containers, some of them share a range.
    free.unwrap_or(FIRST_HOST_ID)
}

/// Mapping from the ids of a container to those of the agent's user namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IdMap {
    /// Difference between an id of the host and one of the container.
    offset: u32,
    /// The contents of `uid_map` and `gid_map`.
    pub(crate) maps: [String; 2],
}

impl IdMap {
    /// Creates the mapping for a range that starts at `first`.
    ///
    /// An agent in a user namespace may not have that range. In this case, the container shares the agent's ids.
    pub(crate) fn for_range(first: u32) -> Self {
        let outer = ["uid_map", "gid_map"]
            .map(|map| fs::read_to_string(format!("/proc/self/{map}")).unwrap_or_default());
        Self::from_outer_maps(first, outer.each_ref().map(String::as_str))
    }

    fn from_outer_maps(first: u32, outer: [&str; 2]) -> Self {
        let has_range = |map: &str| {
            parse_ranges(map).any(|(inside, count)| {
                let end = u64::from(inside) + u64::from(count);
                inside <= first && u64::from(first) + u64::from(RANGE_SIZE) <= end
            })
        };
        if outer.iter().all(|map| has_range(map)) {
            let map = format!("0 {first} {RANGE_SIZE}\n");
            return Self {
                offset: first,
                maps: [map.clone(), map],
            };
        }
        let same = |map: &str| {
            parse_ranges(map)
                .map(|(inside, count)| format!("{inside} {inside} {count}\n"))
                .collect()
        };
        Self {
            offset: 0,
            maps: outer.map(same),
        }
    }

    /// Converts an id of the container to one of the host.
    pub(crate) const fn to_host(&self, id: u32) -> u32 {
        self.offset.saturating_add(id)
    }

    /// The host's id of the container's last group.
    pub(crate) fn last_group(&self) -> u32 {
        let ends =
            parse_ranges(&self.maps[1]).map(|(inside, count)| inside.saturating_add(count - 1));
        self.to_host(ends.max().unwrap_or_default())
    }
}

/// Parses `uid_map` or `gid_map`, and returns the first id and the size of each range.
fn parse_ranges(map: &str) -> impl Iterator<Item = (u32, u32)> {
    map.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().map(str::parse);
        let (inside, _, count) = (fields.next()?, fields.next()?, fields.next()?);
        Some((inside.ok()?, count.ok().filter(|count| *count > 0)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assigns_a_separate_range_to_each_container() {
        let mut used = BTreeSet::new();
        for _ in 0..1_000 {
            let first = choose_range(7, &used);
            assert!(first >= FIRST_HOST_ID && first + (RANGE_SIZE - 1) <= 1_879_048_191);
            assert!(used.insert(first), "{first} twice");
        }
        assert!(choose_range(u32::MAX, &used) >= FIRST_HOST_ID);
    }

    #[test]
    fn maps_container_root_to_an_unprivileged_host_id() {
        let host = "         0          0 4294967295\n";
        let ids = IdMap::from_outer_maps(524_288, [host, host]);
        assert_eq!(ids.maps, ["0 524288 65536\n", "0 524288 65536\n"]);
        assert_eq!((ids.to_host(0), ids.last_group()), (524_288, 589_823));
    }

    #[test]
    fn shares_the_ids_of_an_agent_that_lacks_the_range() {
        // An ordinary user in a user namespace, and an LXC container.
        let user = IdMap::from_outer_maps(524_288, ["0 1000 1\n", "0 100 1\n"]);
        assert_eq!(user.maps, ["0 0 1\n", "0 0 1\n"]);
        assert_eq!((user.to_host(0), user.last_group()), (0, 0));
        let nested = IdMap::from_outer_maps(524_288, ["0 100000 65536\n"; 2]);
        assert_eq!(nested.maps, ["0 0 65536\n"; 2]);
        assert_eq!((nested.to_host(33), nested.last_group()), (33, 65_535));
    }
}
