//! The search domains that containers inherit from their host.

use hickory_proto::rr::Name;

use crate::query_name::{lowercase_labels, strip_domain};

/// The search domains that containers inherit from their host, see resolv.conf(5).
///
/// If `db` has no address, a resolver tries `db.example.com` next. A wildcard record would send the client to an unrelated server, so such
/// queries are not forwarded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SearchList {
    domains: Vec<Vec<String>>,
    /// Whether the host sets `ndots` above 0. Containers in Docker networks then try the search domains before a single label.
    pub is_searched_first: bool,
}

impl SearchList {
    /// Adds a domain. Ignores duplicates and invalid names.
    pub fn add(&mut self, domain: &str) {
        let labels = lowercase_labels(&Name::from_ascii(domain).unwrap_or_default());
        if !labels.is_empty() && !self.domains.contains(&labels) {
            self.domains.push(labels);
        }
    }

    /// Combines the domains and options of two lists.
    pub(crate) fn union(&self, other: &Self) -> Self {
        Self {
            domains: [&self.domains[..], &other.domains].concat(),
            is_searched_first: self.is_searched_first || other.is_searched_first,
        }
    }

    /// Iterates over the names that a resolver would expand to this one.
    pub(crate) fn original_names<'a>(
        &'a self,
        labels: &'a [&'a str],
    ) -> impl Iterator<Item = &'a [&'a str]> {
        self.domains
            .iter()
            .filter_map(|domain| strip_domain(labels, domain))
    }
}
