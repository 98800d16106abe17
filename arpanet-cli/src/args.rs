//! The arguments of the program. Arguments of a single command are in its module.

use std::net::{AddrParseError, SocketAddr};
use std::path::PathBuf;

use arpanet_core::{Error, ErrorKind, NodeAddr, NodeName, Result};
use arpanet_node::settings::{
    DiscoveryKind, DnsKind, OverlayKind, RuntimeKind, StackKind, TunnelMode,
};
use clap::{Args, Parser, Subcommand};

use crate::commands;

/// Connects the containers of several Docker hosts: an encrypted overlay network with predictable addresses, and service discovery
/// with DNS.
#[derive(Debug, Parser)]
#[command(
    name = "arpanet2",
    version,
    propagate_version = true,
    disable_help_subcommand = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Options of all commands.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Print results as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Read this configuration instead of /etc/arpanet2/config.toml
    #[arg(long, global = true, value_name = "FILE", env = "ARPANET2_CONFIG")]
    pub(crate) config: Option<PathBuf>,
    /// The directory for persistent state [default: /var/lib/arpanet2]
    #[arg(long, global = true, value_name = "DIR", env = "ARPANET2_STATE_DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// The directory for sockets [default: /run/arpanet2]
    #[arg(long, global = true, value_name = "DIR", env = "ARPANET2_RUN_DIR")]
    pub(crate) run_dir: Option<PathBuf>,
}

/// Options of a new node.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeOptions {
    /// The name of the node [default: the host name]
    #[arg(long, env = "ARPANET2_NAME")]
    pub(crate) name: Option<NodeName>,
    /// The address at which other nodes reach this one, if it is behind NAT
    #[arg(long, value_name = "IP[:PORT]", env = "ARPANET2_ADVERTISE")]
    pub(crate) advertise: Option<String>,
    /// The port for joins (TCP), gossip and the WireGuard implementation of the agent (UDP) [default: 51820]
    #[arg(long, env = "ARPANET2_PORT")]
    pub(crate) port: Option<u16>,
    /// The container runtime [default: docker if its engine is installed, otherwise process]
    #[arg(long, value_enum, env = "ARPANET2_RUNTIME")]
    pub(crate) runtime: Option<RuntimeKind>,
    /// A set of backends; --overlay, --discovery and --runtime take precedence [default: embedded]
    #[arg(long, value_enum, env = "ARPANET2_STACK")]
    pub(crate) stack: Option<StackKind>,
    /// The overlay network; all nodes need the same [default: wireguard]
    #[arg(long, value_enum, env = "ARPANET2_OVERLAY")]
    pub(crate) overlay: Option<OverlayKind>,
    /// The WireGuard implementation [default: auto]
    #[arg(long, value_enum, env = "ARPANET2_TUNNEL")]
    pub(crate) tunnel: Option<TunnelMode>,
    /// The password of an existing weave network to join; uses the weave router of this host if one is running
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "ARPANET2_WEAVE_PASSWORD",
        hide_env_values = true
    )]
    pub(crate) weave_password: Option<String>,
    /// The service discovery; all nodes need the same [default: gossip]
    #[arg(long, value_enum, env = "ARPANET2_DISCOVERY")]
    pub(crate) discovery: Option<DiscoveryKind>,
    /// The DNS server for service names [default: watch]
    #[arg(long, value_enum, env = "ARPANET2_DNS")]
    pub(crate) dns: Option<DnsKind>,
    /// Stay in the foreground
    #[arg(long)]
    pub(crate) foreground: bool,
}

/// Options for the password.
#[derive(Debug, Clone, Args)]
pub(crate) struct PasswordOptions {
    /// Read the password from this file
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
}

/// Arguments of `server` and `client`.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// The address of this node, A.B
    pub(crate) address: NodeAddr,
    /// SEED-ADDR SEED-IP: address and IP of a boot or server node. The password can precede them; - reads it from standard input.
    /// Without --password-file and ARPANET2_PASSWORD, you are asked for it
    #[arg(required = true, num_args = 2..=3, value_names = ["SEED-ADDR", "SEED-IP"])]
    pub(crate) positional: Vec<String>,
    /// Take over the address of a node that is down
    #[arg(long)]
    pub(crate) replace: bool,
    #[command(flatten)]
    pub(crate) password: PasswordOptions,
    #[command(flatten)]
    pub(crate) node: NodeOptions,
}

/// The commands. [`help`](crate::help) has their groups and examples.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check this host, write its configuration, and install a systemd unit
    Setup(commands::setup::SetupArgs),
    /// Create a cluster with this host as its first node
    Boot(commands::boot::BootArgs),
    /// Join a cluster as a server, which can admit other nodes
    Server(JoinArgs),
    /// Join a cluster as a client, which cannot admit other nodes
    Client(JoinArgs),
    /// Resume the node of this host, for example after a reboot
    Start(commands::start::StartArgs),
    /// Leave the cluster and keep the address of the node
    Stop,
    /// Leave the cluster and undo all changes to this host
    Reset,
    /// Show this node and its cluster
    Status,
    /// Find problems of this host that affect a node
    Doctor,
    /// List the nodes
    Nodes,
    /// List the services
    Services,
    /// List, create and remove application networks
    Networks(commands::networks::NetworksArgs),
    /// Print the addresses of a name, one per line
    Resolve(commands::resolve::ResolveArgs),
    /// Explain step by step why a connection works or fails
    Why(commands::why::WhyArgs),
    /// Register a service instance
    Register(commands::register::RegisterArgs),
    /// Remove a service instance
    Deregister(commands::deregister::DeregisterArgs),
    /// Run a container on this node
    Run(Box<commands::run::RunArgs>),
    /// Pull an image, also if it is present
    Pull(commands::pull::PullArgs),
    /// List the containers of this node
    Ps,
    /// Print the output of a container
    Logs(commands::logs::LogsArgs),
    /// Run a command in a running container
    ///
    /// Exits with the code of the command, 127 if the command does not exist, 126 if it cannot be started, or 125 after any other error.
    Exec(commands::exec::ExecArgs),
    /// Stop and remove containers
    Rm(commands::rm::RmArgs),
    /// Add an address to a running container
    Attach(commands::attach::AttachArgs),
    /// Remove an address from a running container
    Detach(commands::detach::DetachArgs),
    /// Open an address again that `hide` has closed
    Expose(commands::expose::ExposeArgs),
    /// Close the Docker API or the discovery address of this node
    Hide(commands::hide::HideArgs),
    /// Remove a failed node from the cluster, and rotate the cluster key
    Forget(commands::forget::ForgetArgs),
    /// Rotate the cluster key
    ///
    /// Works on a boot or server node. The key encrypts the messages between nodes. Connections of containers are not affected. Nodes that are down receive the new
    /// key when they return. Not available with weave.
    Rekey,
    /// Change the password of the cluster, and rotate the cluster key
    ///
    /// Works on a boot or server node. Nodes can no longer join with the old password. Existing nodes do not need a password. Root can change it without the
    /// old one. Not available with weave.
    Passwd(commands::passwd::PasswdArgs),
    /// Remove the services of a node from DNS, without stopping its containers
    Drain(commands::drain::DrainArgs),
    /// Return the services of a drained node to DNS
    Undrain(commands::drain::DrainArgs),
    /// Run the Docker client for the engine of a node
    Docker(commands::docker::DockerArgs),
    /// Run the program consul for the Consul agent of this node
    Consul(commands::consul::ConsulArgs),
    /// Use the key-value store of Consul, and run commands with its locks
    Kv(commands::kv::KvArgs),
    /// Print the addresses of a node
    Addr(commands::addr::AddrArgs),
    /// Simulate several hosts on this machine, with network namespaces
    Lab(commands::lab::LabArgs),
    /// Show the main features on this machine, with three simulated hosts
    Demo,
    /// Print the completions for a shell
    Completions(commands::completions::CompletionsArgs),
    /// Print the manual page, or write all of them to a directory
    Man(commands::man::ManArgs),
    /// Run the agent
    #[command(hide = true)]
    Agent {
        #[arg(long)]
        foreground: bool,
    },
    /// Run the supervisor of a simulated host
    #[command(hide = true, disable_help_flag = true)]
    HostSupervisor(PassThroughArgs),
    /// Serve a web page, in the demo
    #[command(hide = true)]
    Hello(commands::hello::HelloArgs),
    /// Fetch a web page, in the demo
    #[command(hide = true)]
    Fetch(commands::hello::FetchArgs),
    /// Run the supervisor of a container
    #[command(hide = true, disable_help_flag = true)]
    Shim(PassThroughArgs),
    /// Run the plugin proxy of Docker's network driver
    #[command(hide = true, disable_help_flag = true)]
    PluginProxy(PassThroughArgs),
}

impl Command {
    /// The argument with the password, or `-` for standard input.
    pub(crate) fn password_argument(&self) -> Option<&str> {
        match self {
            Self::Boot(args) => args.password.as_deref(),
            Self::Passwd(args) => args.password.as_deref(),
            Self::Server(args) | Self::Client(args) => match args.positional.as_slice() {
                [password, _, _] => Some(password),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Arguments of a hidden command, which parses them itself.
#[derive(Debug, Clone, Args)]
pub(crate) struct PassThroughArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) args: Vec<std::ffi::OsString>,
}

/// Parses `IP` or `IP:PORT`.
pub(crate) fn parse_endpoint(text: &str, default_port: u16) -> Result<SocketAddr> {
    text.parse::<SocketAddr>()
        .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, default_port)))
        .map_err(|source: AddrParseError| {
            let message = format!("{text:?} is not an IP address");
            Error::new(ErrorKind::InvalidInput, message)
                .with_hint("use IP or IP:PORT, such as 192.168.8.120 or 192.168.8.120:51820")
                .with_source(source)
        })
}
