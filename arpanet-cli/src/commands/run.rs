//! `arpanet2 run`

use std::time::Duration;

use arpanet_core::ingress::IngressPort;
use arpanet_core::label::parse_duration;
use arpanet_core::roster::NodeRef;
use arpanet_core::runtime::{
    Check, ContainerSpec, Mount, NetRequest, Probe, PublishedPort, PullPolicy, PullRequest,
    RestartPolicy, ServiceRequest,
};
use arpanet_core::{ContainerName, Error, ErrorKind, Result, ServiceName, Tag};
use clap::Args;

use super::pull;
use crate::args::parse_variant;
use crate::container_lookup::client_on;
use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::output::spinner;
use crate::units::{parse_bytes, parse_millicpus};

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The node that runs the container, by name or address [default: this node]
    #[arg(long)]
    node: Option<NodeRef>,
    /// The name of the container
    #[arg(long)]
    name: Option<ContainerName>,
    /// A network, such as 10.1.0.0/16 or its name, or an address in it, such as 10.1.0.5/16. Several are separated by commas
    #[arg(long = "net", value_name = "NET", value_delimiter = ',')]
    nets: Vec<NetRequest>,
    /// The service that the container provides
    #[arg(long)]
    service: Option<ServiceName>,
    /// The port of the service
    #[arg(long, default_value_t = 0, requires = "service")]
    port: u16,
    /// Names within the service
    #[arg(long, value_delimiter = ',', requires = "service")]
    tags: Vec<Tag>,
    /// A health check: http:/PATH, http:PORT/PATH, tcp, tcp:PORT or cmd:COMMAND. While one fails, DNS does not return the container
    #[arg(long = "check", value_name = "CHECK", requires = "service")]
    checks: Vec<Probe>,
    /// Seconds between health checks [default: 10]
    #[arg(long, value_name = "SECONDS", requires = "checks", value_parser = parse_duration)]
    check_interval: Option<Duration>,
    /// Seconds after which a health check fails [default: 3]
    #[arg(long, value_name = "SECONDS", requires = "checks", value_parser = parse_duration)]
    check_timeout: Option<Duration>,
    /// An environment variable
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// The user that runs the command, by name or number
    #[arg(long)]
    user: Option<String>,
    /// The working directory
    #[arg(long)]
    workdir: Option<String>,
    /// When to restart the container: no, on-failure or always
    #[arg(long, default_value = "no", value_parser = parse_restart_policy)]
    restart: RestartPolicy,
    /// A volume, or a path of the container's host; requires Docker
    #[arg(short, long = "volume", value_name = "SOURCE:TARGET[:ro]")]
    volumes: Vec<String>,
    /// Forward a port of the host to the container; requires Docker
    #[arg(short, long, value_name = "[IP:]HOST_PORT:PORT[/udp]")]
    publish: Vec<PublishedPort>,
    /// Forward a port of all nodes to the healthy containers of the service. Several are separated by commas
    #[arg(
        long,
        value_name = "[PUBLIC:]PORT[/udp]",
        value_delimiter = ',',
        requires = "nets"
    )]
    ingress: Vec<IngressPort>,
    /// Keep the connections to these ports on a node that has a passing instance
    #[arg(long, requires = "ingress")]
    ingress_prefer_local: bool,
    /// The limit of memory, such as 512m or 1.5g; requires Docker
    #[arg(short, long, value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// The limit of CPU time, as a number of CPUs such as 0.5; requires Docker
    #[arg(long, value_name = "NUMBER", value_parser = parse_millicpus)]
    cpus: Option<u32>,
    /// The image; requires Docker
    #[arg(long)]
    image: Option<String>,
    /// When to pull the image: always, missing or never
    #[arg(long, value_name = "WHEN", default_value_t, requires = "image")]
    pull: PullPolicy,
    /// The command and its arguments [default: the command of the image]
    #[arg(trailing_var_arg = true, required_unless_present = "image")]
    command: Vec<String>,
}

fn parse_restart_policy(text: &str) -> Result<RestartPolicy> {
    parse_variant(text, "the restart policy must be no, on-failure or always")
}

/// Parses a mount whose source can be relative to the working directory, as in Docker.
fn parse_mount(text: &str) -> Result<Mount> {
    match text.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => {
            let path = std::fs::canonicalize(source).map_err(|error| {
                let message = format!("{source} cannot be mounted");
                usage_error(message, "create it first").with_source(error)
            })?;
            format!("{}:{rest}", path.display()).parse()
        }
        _ => text.parse(),
    }
}

impl RunArgs {
    fn into_spec(self) -> Result<ContainerSpec> {
        let mut spec = ContainerSpec::command(self.command);
        spec.image = self.image;
        spec.name = self.name;
        spec.nets = self.nets;
        spec.user = self.user;
        spec.workdir = self.workdir;
        spec.restart = self.restart;
        for volume in &self.volumes {
            // The working directory is not on the other node.
            spec.mounts.push(match self.node {
                Some(_) => volume.parse()?,
                None => parse_mount(volume)?,
            });
        }
        spec.ports = self.publish;
        spec.ingress = self.ingress;
        spec.ingress_prefers_local = self.ingress_prefer_local;
        // As in Docker, 0 is no limit.
        spec.memory_bytes = self.memory.filter(|bytes| *bytes > 0);
        spec.millicpus = self.cpus.filter(|millicpus| *millicpus > 0);
        spec.service = self.service.map(|name| {
            let mut service = ServiceRequest::new(name, self.port);
            service.tags = self.tags;
            service
        });
        spec.checks = self.checks.into_iter().map(Check::new).collect();
        for check in &mut spec.checks {
            check.interval = self.check_interval;
            check.timeout = self.check_timeout;
        }
        for variable in self.env {
            let (name, value) = variable.split_once('=').ok_or_else(|| {
                let message = format!("{variable:?} is not NAME=VALUE");
                Error::new(ErrorKind::InvalidInput, message)
            })?;
            spec = spec.env(name, value);
        }
        if spec.service.is_some() && spec.nets.is_empty() {
            let message = "a service requires a network";
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("add --net, for example --net 10.1.0.0/16"));
        }
        Ok(spec)
    }
}

pub(crate) async fn run(context: &CommandContext, args: RunArgs) -> Result<()> {
    let (pull_policy, node) = (args.pull, args.node.clone());
    let spec = args.into_spec()?;
    let client = client_on(context, node.as_ref()).await?;
    if let Some(image) = &spec.image {
        let request = PullRequest::new(image).policy(pull_policy);
        match pull::pull(&client, request).await {
            // The runtime has no images. Starting the container fails with a better message.
            Err(error) if error.kind() == ErrorKind::Unsupported => {}
            result => drop(result?),
        }
    }
    let spinner = spinner("starting the container");
    let container = client.run(&spec).await;
    spinner.finish_and_clear();
    context.print(&container?, |container| container.name.to_string())
}
