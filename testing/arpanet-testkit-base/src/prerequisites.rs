//! Skips tests whose prerequisites are missing, such as root permissions or Docker.
//!
//! The environment variable `ARPANET_LIVE` lists prerequisites that the machine must have, separated by commas
//! (`root,docker`). Tests fail without them instead of being skipped. This detects machines that silently skip tests.

use std::ffi::OsString;
use std::fmt::Display;
use std::path::PathBuf;

/// Whether the machine must have a prerequisite.
#[must_use]
pub fn is_required(name: &str) -> bool {
    std::env::var("ARPANET_LIVE").is_ok_and(|required| contains_name(&required, name))
}

/// Returns `is_met`, the caller's own check of a prerequisite. If it is false, the caller must skip the test; this
/// function prints the reason.
///
/// # Panics
/// If a required prerequisite is missing.
#[must_use]
#[track_caller]
pub fn is_available(name: &str, is_met: bool, description: &str) -> bool {
    let found = is_met.then_some(());
    available_or_skip(name, found.ok_or(format_args!("{description} is missing"))).is_some()
}

/// Returns a prerequisite, or `None` if it is missing. In this case, the caller must skip the test; this function
/// prints the reason.
///
/// # Panics
/// If a required prerequisite is missing.
#[must_use]
#[track_caller]
pub fn available_or_skip<T, E: Display>(name: &str, found: Result<T, E>) -> Option<T> {
    require_or_skip(name, found, is_required(name))
}

/// Returns the kernel for virtual machines from the environment variable `ARPANET_KERNEL`. If it is not set, the caller
/// must skip the test.
///
/// # Panics
/// If the variable is not set and `qemu` is required.
#[must_use]
#[track_caller]
pub fn guest_kernel() -> Option<OsString> {
    let path = std::env::var_os("ARPANET_KERNEL");
    let reason = "ARPANET_KERNEL is not set; .ci/kernel downloads a kernel";
    available_or_skip("qemu", path.ok_or(reason))
}

/// Returns the directory with the packages of a current Docker engine from the environment variable `ARPANET_DOCKER`. If it is
/// not set, the caller must use the installed engine or skip the test.
///
/// # Panics
/// If the variable is not set and `current-docker` is required.
#[must_use]
#[track_caller]
pub fn current_docker() -> Option<PathBuf> {
    let path = std::env::var_os("ARPANET_DOCKER").map(PathBuf::from);
    let reason = "the current Docker engine: ARPANET_DOCKER is not set; .ci/docker downloads it";
    available_or_skip("current-docker", path.ok_or(reason))
}

#[track_caller]
#[allow(clippy::print_stderr, reason = "the test harness captures the output")]
fn require_or_skip<T, E: Display>(name: &str, found: Result<T, E>, is_required: bool) -> Option<T> {
    match found {
        Ok(found) => Some(found),
        Err(reason) if is_required => panic!("ARPANET_LIVE requires {name}, but: {reason}"),
        Err(reason) => {
            eprintln!("skipped: {reason}");
            None
        }
    }
}

fn contains_name(required: &str, name: &str) -> bool {
    required.split(',').any(|item| item.trim() == name)
}

#[cfg(test)]
mod tests {
    use super::{contains_name, require_or_skip};

    #[test]
    fn compares_whole_names() {
        assert!(contains_name("root,docker", "root"));
        assert!(contains_name("root, docker", "docker"));
        assert!(!contains_name("rootless,docker", "root"));
        assert!(!contains_name("", "root"));
    }

    #[test]
    fn skips_missing_prerequisites() {
        assert_eq!(
            require_or_skip("root", Err::<(), _>("not root"), false),
            None
        );
        assert_eq!(require_or_skip("root", Ok::<_, &str>(7), true), Some(7));
    }

    #[test]
    #[should_panic(expected = "ARPANET_LIVE requires root, but: not root")]
    fn fails_without_required_prerequisites() {
        let _ = require_or_skip("root", Err::<(), _>("not root"), true);
    }
}
