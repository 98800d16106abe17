//! Arithmetic on sets of IPv4 prefixes.

use ipnet::Ipv4Net;

/// Returns the fewest prefixes that have the same addresses, sorted.
pub(crate) fn aggregate(prefixes: impl IntoIterator<Item = Ipv4Net>) -> Vec<Ipv4Net> {
    Ipv4Net::aggregate(&prefixes.into_iter().collect())
}

/// Returns the addresses of `prefixes` that are not in `excluded`, aggregated. `excluded` must be aggregated, too.
pub(crate) fn subtract(
    prefixes: impl IntoIterator<Item = Ipv4Net>,
    excluded: &[Ipv4Net],
) -> Vec<Ipv4Net> {
    let mut remaining = Vec::new();
    let mut stack = aggregate(prefixes);
    stack.reverse();
    while let Some(prefix) = stack.pop() {
        let index = excluded.partition_point(|other| other.broadcast() < prefix.network());
        match excluded.get(index) {
            Some(other) if other.contains(&prefix) => {}
            Some(other) if prefix.contains(other) => {
                let half = |ip| Ipv4Net::new_assert(ip, prefix.prefix_len() + 1).trunc();
                stack.extend([half(prefix.broadcast()), half(prefix.network())]);
            }
            _ => remaining.push(prefix),
        }
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Vec<Ipv4Net> {
        text.split_whitespace()
            .map(|prefix| prefix.parse().unwrap())
            .collect()
    }

    #[test]
    fn subtracts_wider_equal_and_narrower_prefixes() {
        let prefixes = parse("10.3.0.0/16 10.1.0.0/30 10.2.0.0/16 10.20.0.0/16 10.9.0.1/32");
        for (excluded, remaining) in [
            ("", "10.1.0.0/30 10.2.0.0/15 10.9.0.1/32 10.20.0.0/16"),
            ("10.0.0.0/12", "10.20.0.0/16"),
            (
                "10.1.0.2/32 10.2.0.0/17 10.9.0.1/32 10.20.0.0/16",
                "10.1.0.0/31 10.1.0.3/32 10.2.128.0/17 10.3.0.0/16",
            ),
        ] {
            assert_eq!(
                subtract(prefixes.clone(), &parse(excluded)),
                parse(remaining)
            );
        }
    }
}
