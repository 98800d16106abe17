//! `arpanet2 logs NAME`

use arpanet_client::LogQuery;
use arpanet_client::stdio_frames::{self, StdioFrameKind};
use arpanet_core::{ContainerName, Result};
use clap::Args;

use crate::context::CommandContext;
use crate::output::write_bytes;

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Print only the last lines
    #[arg(long, value_name = "LINES")]
    tail: Option<usize>,
    /// Continue with new output
    #[arg(short, long)]
    follow: bool,
    /// Print only the output of the last seconds
    #[arg(long, value_name = "SECONDS")]
    since: Option<u64>,
    /// The container
    name: ContainerName,
}

pub(crate) async fn run(context: &CommandContext, args: &LogsArgs) -> Result<()> {
    let query = LogQuery {
        tail: args.tail,
        follow: args.follow,
        since: args.since,
    };
    let mut logs = context.client()?.logs(&args.name, &query).await?;
    while let Some((kind, payload)) = stdio_frames::read(&mut logs).await? {
        if !write_output(kind, &payload)? {
            break;
        }
    }
    Ok(())
}

/// Writes output of a container to the same stream of this process. Returns false if its reader has closed the pipe.
pub(super) fn write_output(kind: StdioFrameKind, payload: &[u8]) -> Result<bool> {
    match kind {
        StdioFrameKind::Stdout => write_bytes(std::io::stdout(), payload),
        StdioFrameKind::Stderr => write_bytes(std::io::stderr(), payload),
        _ => Ok(true),
    }
}
