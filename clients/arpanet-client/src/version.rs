//! The versions of nodes and programs, as text for people.

/// Returns the text for a version that a node or a program has announced. The releases 0.1.0 to 0.1.3 all announce 0.1.0.
///
/// ```
/// assert_eq!(arpanet_client::display_version("0.1.0"), "0.1.3 or older");
/// assert_eq!(arpanet_client::display_version("0.1.4"), "0.1.4");
/// ```
#[must_use]
pub fn display_version(announced: &str) -> &str {
    match announced {
        "0.1.0" => "0.1.3 or older",
        version => version,
    }
}
