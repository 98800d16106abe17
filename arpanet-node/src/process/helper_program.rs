//! The program that runs the helper processes of a node, which outlive it: shims, the plugin proxy and the holder.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::OnceLock;

use arpanet_core::{Error, ErrorKind, Result};

use crate::host;

/// Set by [`run_helper`](crate::run_helper): whether it was called before any async runtime.
pub(crate) static IS_ENTRY_POINT_FIRST: OnceLock<bool> = OnceLock::new();

/// A program with the commands `shim` and `plugin-proxy`.
#[derive(Debug, Clone)]
pub(crate) enum HelperProgram {
    Current,
    Other(PathBuf),
}

impl HelperProgram {
    /// Chooses the configured program, this one if it has called [`run_helper`](crate::run_helper), or `arpanet2` in `PATH`.
    pub(crate) fn find(configured: Option<PathBuf>) -> Result<Self> {
        if let Some(path) = configured {
            let is_program = |file: Metadata| file.is_file() && file.mode() & 0o111 != 0;
            if let Ok(absolute) = std::path::absolute(&path)
                && path.metadata().is_ok_and(is_program)
            {
                return Ok(Self::Other(absolute));
            }
            let message = format!(
                "the helper program {} is not an executable file",
                path.display()
            );
            return Err(Error::new(ErrorKind::NotFound, message)
                .with_hint("pass the path of arpanet2 to helper_program"));
        }
        match IS_ENTRY_POINT_FIRST.get() {
            Some(true) => Ok(Self::Current),
            Some(false) => {
                let message =
                    "run_helper was called inside an async runtime, where helpers cannot run";
                Err(Error::new(ErrorKind::InvalidInput, message).with_hint(
                    "call it first in a plain fn main, and put #[tokio::main] on a function that main calls afterwards",
                ))
            }
            None => host::find_in_path("arpanet2")
                .map(Self::Other)
                .ok_or_else(|| {
                    let message = "the node has no program for its helper processes";
                    Error::new(ErrorKind::NotFound, message).with_hint(
                    "call arpanet_node::run_helper() first in fn main, or install arpanet2 in PATH",
                )
                }),
        }
    }

    pub(crate) fn path(&self) -> Result<PathBuf> {
        match self {
            Self::Current => host::current_program(),
            Self::Other(path) => Ok(path.clone()),
        }
    }

    /// Identifies the build of the program by the size and modification time of its file.
    pub(crate) fn build_id(&self) -> String {
        let id = |file: Metadata| format!("{}.{}-{}", file.mtime(), file.mtime_nsec(), file.len());
        let file = match self {
            Self::Current => std::fs::metadata("/proc/self/exe"),
            Self::Other(path) => path.metadata(),
        };
        file.map_or(String::new(), id)
    }
}
