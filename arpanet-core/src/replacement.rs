//! The names of containers that replace each other.
//!
//! While two containers belong to one name, one of them has a suffix such as `.next-0badc0de`. An engine stores a name durably and changes it
//! atomically, so the suffixes are the whole state of a replacement. They also decide which container gets the traffic.

use derive_more::Display;

use crate::runtime::Container;
use crate::{AppAddr, label};

/// The number of hexadecimal digits that make a suffix unique.
const TAG_LENGTH: usize = 8;

/// The length of the longest name that can get a suffix.
pub const MAX_NAME_LENGTH: usize = 84;

/// The reason why a container does not have its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Suffix {
    /// It is about to take the name. It gets traffic after [`Cluster::mark_ready`](crate::Cluster::mark_ready).
    Next,
    /// Another container has taken its name. Its open connections continue.
    Old,
    /// It has not become ready, and its service is being rolled back.
    Failed,
}

impl Suffix {
    /// Appends the suffix to a name. `id` is a hexadecimal identifier of the container, of which this uses the last eight digits.
    ///
    /// ```
    /// use arpanet_core::replacement::Suffix;
    /// let name = Suffix::Next.append("web-1", "0123456789abcdef");
    /// assert_eq!(name, "web-1.next-89abcdef");
    /// assert_eq!(Suffix::split(&name), ("web-1", Some(Suffix::Next)));
    /// assert_eq!(Suffix::split("web.old-version1"), ("web.old-version1", None));
    /// ```
    #[must_use]
    pub fn append(self, name: &str, id: &str) -> String {
        let tag = id.get(id.len().saturating_sub(TAG_LENGTH)..);
        format!("{name}.{self}-{}", tag.unwrap_or_default())
    }

    /// Returns a name without its suffix, and the suffix.
    #[must_use]
    pub fn split(name: &str) -> (&str, Option<Self>) {
        let parse = || {
            let (base, suffix) = name.rsplit_once('.')?;
            let (word, tag) = suffix.split_once('-')?;
            let suffix = match word {
                "next" => Self::Next,
                "old" => Self::Old,
                "failed" => Self::Failed,
                _ => return None,
            };
            let is_tag = tag.len() == TAG_LENGTH && tag.bytes().all(|it| it.is_ascii_hexdigit());
            is_tag.then_some((base, Some(suffix)))
        };
        parse().unwrap_or((name, None))
    }
}

/// Whether two names are equal without their [suffixes](Suffix).
pub(crate) fn is_same_replica(name: &str, other: &str) -> bool {
    Suffix::split(name).0 == Suffix::split(other).0
}

/// Parses the value of [`label::FORMER_ADDRESSES`]. Ignores invalid items.
pub fn parse_addresses(text: &str) -> impl Iterator<Item = AppAddr> {
    text.split(',').flat_map(str::parse)
}

impl Container {
    pub(crate) fn suffix(&self) -> Option<Suffix> {
        Suffix::split(self.name.as_str()).1
    }

    /// Returns the value of [`label::READY`] for its current run.
    pub(crate) fn run_id(&self) -> Option<String> {
        serde_json::to_string(self.namespace.as_ref()?).ok()
    }

    pub(crate) fn is_marked_ready(&self) -> bool {
        let value = self.spec.labels.get(label::READY);
        value.is_some_and(|value| self.run_id().as_ref() == Some(value))
    }

    /// Whether a replacement keeps new connections away from it.
    pub(crate) fn is_withheld(&self) -> bool {
        self.suffix()
            .is_some_and(|suffix| suffix != Suffix::Next || !self.is_marked_ready())
    }

    pub(crate) fn former_addresses(&self) -> impl Iterator<Item = AppAddr> {
        let value = self.spec.labels.get(label::FORMER_ADDRESSES);
        parse_addresses(value.map_or("", String::as_str))
    }
}
