//! Configuration of the process runtime.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Command line that runs the embedding program as a shim.
///
/// The program must pass all arguments that follow these to [`shim::main`](crate::shim::main).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShimCommand {
    path: PathBuf,
    args: Vec<OsString>,
}

impl ShimCommand {
    /// Runs a program, given by its absolute path.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            args: Vec::new(),
        }
    }

    /// Adds an argument. The runtime appends its own arguments after these.
    #[must_use]
    pub fn arg(mut self, arg: impl Into<OsString>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// The program's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The arguments, without those of the runtime.
    #[must_use]
    pub fn args(&self) -> &[OsString] {
        &self.args
    }
}

/// Configuration of a [`ProcessRuntime`](crate::ProcessRuntime).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProcessConfig {
    /// Directory for the state of all containers, with one subdirectory for each.
    ///
    /// It must be on a disk that survives a reboot. The runtime creates it with mode 0700, and allows one user of it at a time.
    pub state_dir: PathBuf,
    /// Command line that starts a shim.
    pub shim: ShimCommand,
    /// Maximum size of a container's stored output in bytes, 64 MiB by default. When it is reached, the older half is deleted.
    /// A changed limit applies to running containers after their next start.
    pub log_limit: u64,
    /// Directories that are empty in containers, in addition to `state_dir`. Use it for private files of the agent.
    /// Directories that do not exist when a container starts are ignored.
    pub hidden: Vec<PathBuf>,
}

impl ProcessConfig {
    /// Creates a configuration with default limits.
    #[must_use]
    pub fn new(state_dir: impl Into<PathBuf>, shim: ShimCommand) -> Self {
        Self {
            state_dir: state_dir.into(),
            shim,
            log_limit: 64 << 20,
            hidden: Vec::new(),
        }
    }

    /// Hides a directory from containers.
    #[must_use]
    pub fn hide(mut self, directory: impl Into<PathBuf>) -> Self {
        self.hidden.push(directory.into());
        self
    }

    /// Sets the maximum size of a container's stored output in bytes.
    #[must_use]
    pub const fn log_limit(mut self, bytes: u64) -> Self {
        self.log_limit = bytes;
        self
    }
}
