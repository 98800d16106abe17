//! Chooses the names of the unused listeners that each configuration has. Without I/O.
//!
//! Caddy keeps the name of a closed Unix socket until its next garbage collection. Until then, a return to an earlier configuration
//! would fail, as in a `down` after an `up`.

use std::collections::VecDeque;

/// Caddy collects its garbage long before this number of reloads.
const MAX_IDS: usize = 64;

/// The ids of the last configurations, with the present one first.
#[derive(Debug, Default)]
pub(super) struct ListenerIds(VecDeque<String>);

impl ListenerIds {
    /// Returns the id for the next configuration, given its hash. An unchanged configuration keeps its id, so it causes no reload.
    pub(super) fn choose(&mut self, hash: &str) -> String {
        if let Some(present) = self.0.front().filter(|id| id.starts_with(hash)) {
            return present.clone();
        }
        let mut ids = (0..=MAX_IDS).map(|number| format!("{hash}-{number}"));
        let id = ids.find(|id| !self.0.contains(id)).unwrap_or_default();
        self.0.push_front(id.clone());
        self.0.truncate(MAX_IDS);
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_configuration_gets_a_new_id_and_the_present_one_keeps_its_own() {
        let mut ids = ListenerIds::default();
        let chosen = ["a", "a", "b", "a", "a", "b"].map(|hash| ids.choose(hash));
        assert_eq!(chosen, ["a-0", "a-0", "b-0", "a-1", "a-1", "b-1"]);
    }
}
