//! `arpanet2 consul ARGS`

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use arpanet_core::addr::CONSUL_HTTP_PORT;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_node::{consul_container, host};
use clap::Args;

use crate::context::CommandContext;

#[derive(Debug, Args)]
pub(crate) struct ConsulArgs {
    /// Arguments of consul, such as members or operator raft list-peers
    #[arg(trailing_var_arg = true, required = true)]
    args: Vec<OsString>,
}

/// Replaces this process with consul. Returns only after an error.
pub(crate) async fn run(context: &CommandContext, args: &ConsulArgs) -> Result<ExitCode> {
    let status = context.client()?.status().await?;
    if status.stack.discovery != "consul" {
        let discovery = status.stack.discovery;
        let message = format!("the service discovery of this cluster is {discovery}");
        return Err(Error::new(ErrorKind::Unsupported, message)
            .with_hint("Consul runs in clusters that were created with --discovery consul"));
    }
    let config = &context.config;
    let mut consul = match host::find_consul(config.consul.as_deref()) {
        Ok(program) => consul_command(&program, status.node.address, &args.args),
        Err(_) if consul_container::exists(config) => container_command(context, &args.args),
        Err(error) => return Err(error),
    };
    if let Some(token) = &config.consul_token_file {
        // Consul reads the file, so the token is not in its environment.
        consul.env("CONSUL_HTTP_TOKEN_FILE", token);
    }
    let error = consul.exec();
    let message = format!("could not run {}", consul.get_program().display());
    Err(Error::new(ErrorKind::Unavailable, message).with_source(error))
}

/// Runs consul on the host. Overrides environment variables for other Consul agents.
fn consul_command(program: &Path, local_node: NodeAddr, args: &[OsString]) -> Command {
    let address = format!("http://{}:{CONSUL_HTTP_PORT}", local_node.discovery());
    let mut consul = Command::new(program);
    consul.args(args).env("CONSUL_HTTP_ADDR", address);
    for name in ["CONSUL_HTTP_SSL", "CONSUL_NAMESPACE"] {
        consul.env_remove(name);
    }
    consul
}

/// Runs consul in the container of the Consul agent.
fn container_command(context: &CommandContext, args: &[OsString]) -> Command {
    let engine = context.config.docker_config().socket;
    let socket = consul_container::container_socket(&context.config);
    let mut docker = Command::new("docker");
    docker
        .arg("--host")
        .arg(format!("unix://{}", engine.display()))
        .args(["exec", "--interactive", "--env"])
        .arg(format!("CONSUL_HTTP_ADDR=unix://{}", socket.display()))
        // Without a value, Docker uses the one in its own environment.
        .args(["--env", "CONSUL_HTTP_TOKEN_FILE"])
        .args([consul_container::CONTAINER_NAME, "consul"])
        .args(args)
        .env_remove("DOCKER_CONTEXT");
    docker
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_all_arguments_and_the_address_of_the_local_node() {
        let args = ["kv", "get", "a b"].map(OsString::from);
        let node = "2.12".parse().unwrap();
        let consul = consul_command(Path::new("/opt/consul"), node, &args);
        assert_eq!(consul.get_program(), "/opt/consul");
        assert_eq!(consul.get_args().collect::<Vec<_>>(), ["kv", "get", "a b"]);
        let address = consul
            .get_envs()
            .find(|(name, _)| *name == "CONSUL_HTTP_ADDR");
        let address = address.and_then(|(_, value)| value);
        assert_eq!(address, Some("http://10.253.2.12:8500".as_ref()));
    }
}
