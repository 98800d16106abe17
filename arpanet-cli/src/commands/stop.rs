//! `arpanet2 stop` and `reset`

use arpanet_client::Shutdown;
use arpanet_core::Result;
use arpanet_node::files::remove_dir;
use arpanet_node::{agent_lock, consul_container};

use super::setup;
use crate::context::{CommandContext, require_root};
use crate::output::{print_message, spinner};

pub(crate) async fn stop(context: &CommandContext) -> Result<()> {
    shut_down(context, Shutdown::Leave).await?;
    consul_container::stop_container(&context.config).await
}

pub(crate) async fn reset(context: &CommandContext) -> Result<()> {
    require_root("reset a node")?;
    if context.client()?.is_running().await {
        shut_down(context, Shutdown::Reset).await?;
    }
    // An agent that crashed or failed has left changes.
    let paths = context.paths();
    let _lock = agent_lock::acquire(&paths)?;
    arpanet_node::clean_up(&context.config).await?;
    if setup::restore_docker()? {
        print_message(
            "the configuration of Docker was restored; restart the Docker engine to apply it",
        );
    }
    setup::contexts::remove(&paths)?;
    remove_dir(paths.state_dir())?;
    remove_dir(paths.run_dir())
}

/// Ends the agent, and returns when its process has ended.
async fn shut_down(context: &CommandContext, shutdown: Shutdown) -> Result<()> {
    let _spinner = spinner("leaving the cluster");
    context.client()?.shut_down(shutdown).await?;
    agent_lock::wait_until_free(&context.paths()).await
}
