//! `arpanet2 restore`

use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;

use crate::context::CommandContext;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup
    file: String,
}

pub(crate) fn run(_context: &CommandContext, args: &RestoreArgs) -> Result<()> {
    let message = format!("restore is not implemented, and {} was not used", args.file);
    Err(Error::new(ErrorKind::Unsupported, message))
}
