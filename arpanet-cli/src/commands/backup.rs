//! `arpanet2 backup`

use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;

use crate::context::CommandContext;

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The backup
    file: String,
}

pub(crate) async fn run(_context: &CommandContext, args: &BackupArgs) -> Result<()> {
    let message = format!("backup is not implemented, and {} was not used", args.file);
    Err(Error::new(ErrorKind::Unsupported, message))
}
