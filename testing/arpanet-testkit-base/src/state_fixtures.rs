//! Finds the state files that releases have written. They are in `fixtures/state` of the repository, and not in the package.

use std::path::{Path, PathBuf};

/// The only release with format 0.
pub const FIRST_RELEASE: &str = "0975601";
/// The earliest release with format 1.
pub const SECOND_RELEASE: &str = "e80c219";

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fixtures/state");

/// Returns the directory of a release.
#[must_use]
pub fn release(commit: &str) -> PathBuf {
    Path::new(ROOT).join(commit)
}

/// Returns the directories of all releases.
///
/// # Panics
/// Outside of the repository.
#[must_use]
pub fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(ROOT).expect("the repository has fixtures/state");
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).collect()
}

/// Returns the path of a file or directory in each release that has written it in format 1.
///
/// # Panics
/// If no release has written it.
#[must_use]
pub fn find(name: &str) -> Vec<PathBuf> {
    let releases = releases().into_iter();
    let releases = releases.filter(|release| !release.ends_with(FIRST_RELEASE));
    let paths = releases.map(|release| release.join(name));
    let paths: Vec<PathBuf> = paths.filter(|path| path.exists()).collect();
    assert!(!paths.is_empty(), "no release has written {name}");
    paths
}
