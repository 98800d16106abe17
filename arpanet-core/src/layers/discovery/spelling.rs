//! Distinguishes names that differ only in underscores and hyphens, such as `my_db` and `my-db`.
//!
//! An instance has each of its names in all spellings. A client gets the instances whose spelling is closest to its query.

use std::collections::HashSet;

use super::{Instance, NameScope};
use crate::{AppNet, ExactName, HostName};

impl Instance {
    /// Sets the [aliases](Self::aliases) together with their [spelling](Self::exact_aliases).
    #[must_use]
    pub fn with_exact_aliases(mut self, mut names: Vec<ExactName>) -> Self {
        let mut seen = HashSet::new();
        names.retain(|name| seen.insert(name.clone()));
        let mut seen = HashSet::new();
        let aliases = names.iter().map(HostName::from);
        self.aliases = aliases.filter(|name| seen.insert(name.clone())).collect();
        if !names.iter().any(|name| name.as_str().contains(['-', '_'])) {
            names.clear();
        }
        self.exact_aliases = names;
        self
    }

    /// Iterates over the aliases, with their underscores if those are known.
    pub fn spelled_aliases(&self) -> impl Iterator<Item = &str> {
        let aliases = self.aliases.iter().map(HostName::as_str);
        let aliases = aliases.filter(|_| self.exact_aliases.is_empty());
        aliases.chain(self.exact_aliases.iter().map(ExactName::as_str))
    }

    /// Whether the instance has this name in any spelling.
    #[must_use]
    pub fn has_name(&self, name: &str) -> bool {
        self.names()
            .any(|other| spelling_distance(other, name).is_some())
    }

    /// Returns the lowest [`spelling_distance`] of `name` to a name of the instance. `None` if the spelling is unknown.
    #[must_use]
    pub fn spelling_distance(&self, name: &str) -> Option<usize> {
        let service = self.is_service().then_some(self.service.as_str());
        let names = self.exact_aliases.iter().map(ExactName::as_str);
        let distance = |other| spelling_distance(other, name);
        names.chain(service).filter_map(distance).min()
    }
}

impl NameScope<'_> {
    /// Selects the [`spelling_distance`] of the instances that a client gets: the lowest in its own networks, or else the lowest of all.
    ///
    /// `visible` has the network and the distance of each instance that has a [rank](Self::rank). Health does not matter, so the
    /// failure of `my_db` sends no client to `my-db`. Instances with an unknown spelling belong to every selection.
    #[must_use]
    pub fn closest_spelling(
        &self,
        visible: impl IntoIterator<Item = (Option<AppNet>, usize)>,
    ) -> usize {
        let preference = |&(net, distance): &_| (!self.contains(net), distance);
        let closest = visible.into_iter().min_by_key(preference);
        closest.map_or(0, |(_, distance)| distance)
    }
}

/// Counts the positions at which one name has an underscore, and the other one a hyphen. `None` for other differences than these and case.
///
/// ```
/// use arpanet_core::discovery::spelling_distance;
/// assert_eq!(spelling_distance("my_db", "MY_DB"), Some(0));
/// assert_eq!(spelling_distance("my_db.shop_default", "my-db.shop_default"), Some(1));
/// assert_eq!(spelling_distance("my_db", "my.db"), None);
/// ```
#[must_use]
pub fn spelling_distance(name: &str, other: &str) -> Option<usize> {
    if name.len() != other.len() {
        return None;
    }
    let distance = |pair| match pair {
        (b'_', b'-') | (b'-', b'_') => Some(1),
        (left, right) => left.eq_ignore_ascii_case(&right).then_some(0),
    };
    name.bytes().zip(other.bytes()).map(distance).sum()
}
