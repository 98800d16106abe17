//! The arguments of the program. Commands with several arguments define them in their modules.

use std::ffi::OsString;
use std::path::PathBuf;

use arpanet_client::HideableSubnet;
use arpanet_core::roster::NodeRef;
use arpanet_core::{Error, ErrorKind, InstanceId};
use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use serde::de::DeserializeOwned;

use crate::commands;
use crate::commands::start::JoinArgs;
use crate::context::GlobalOptions;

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

/// The commands. [`help`](crate::help) has their groups and examples.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Check this host, write its configuration, and enable the systemd service
    Setup(commands::setup::SetupArgs),
    /// Create a cluster with this host as its first node
    Boot(commands::start::BootArgs),
    /// Join a cluster as a server, which can admit other nodes
    Server(JoinArgs),
    /// Join a cluster as a client, which cannot admit other nodes
    Client(JoinArgs),
    /// Install this program on another host over SSH, and join that host to the cluster
    ///
    /// Works on a boot or server node. Uses ssh with your keys and configuration, and sudo on the host unless you log in as root. Copies the
    /// program to /usr/local/bin, checks the host, and joins it with a token for one use. After a failure, the host is as it was before. A
    /// host that is already a member stays as it is.
    AddHost(commands::add_host::AddHostArgs),
    /// Join the cluster again after this node was removed from it
    ///
    /// Needs the password. The node keeps its address and name, and its containers keep running. The agent restarts.
    Rejoin(commands::rejoin::RejoinArgs),
    /// Resume the node of this host, for example after a reboot
    ///
    /// If its agent is already starting, this waits up to 60 s for it.
    Start(commands::resume::ResumeArgs),
    /// Disconnect the node until its next start; it keeps its address
    Stop,
    /// Leave the cluster and undo all changes to this host
    Reset {
        /// Do not ask before running containers are disconnected, and the cluster gives up the data of this host
        #[arg(long, short)]
        yes: bool,
        /// Leave the backups on the disk that no other node has taken over
        #[arg(long)]
        keep_backups: bool,
    },
    /// Replace this program with another version, and restart the agent
    ///
    /// Containers keep running. If the node does not resume, the previous version is restored.
    Upgrade(commands::upgrade::UpgradeArgs),
    /// Save the keys and the settings of this node in a file, or restore a node from that file
    ///
    /// The file has no data of applications. For those, see arpanet2 backups.
    State(commands::state::StateArgs),
    /// List, make and restore the backups of services
    ///
    /// A service gets backups with the label arpanet.backup=daily. They are repositories of restic, on another node or outside of the cluster.
    Backups(commands::backups::BackupsArgs),
    /// List the jobs of services, or run one now
    ///
    /// A service gets a job with a label such as arpanet.job.invoices="0 3 * * * python manage.py send_invoices".
    Jobs(commands::jobs::JobsArgs),
    /// Show this node and its cluster
    Status(commands::status::StatusArgs),
    /// Report the problems of the cluster to Slack, Mattermost, Discord, ntfy or a URL of your own
    Alerts(commands::alerts::AlertsArgs),
    /// Find problems of this host that affect a node
    Doctor,
    /// Serve a read-only web page that shows the cluster, until Ctrl-C
    ///
    /// Prints its address, which contains a random token, and the ssh command that reaches it from another computer.
    Ui(commands::ui::UiArgs),
    /// List the nodes, with their capacity, use and labels
    Nodes,
    /// Print the changes of nodes, services, containers, health and networks as they happen
    ///
    /// Covers the whole cluster. With --json, each line is a JSON object.
    Events(commands::events::EventsArgs),
    /// List the services
    Services(commands::services::ListArgs),
    /// Show each service's requests of the last minute, its processor use and its memory
    Top {
        /// Only this project or service
        #[arg(value_name = "PROJECT|PROJECT/SERVICE", value_parser = commands::history::parse_name)]
        name: Option<String>,
    },
    /// List the kept releases of a project, or revisions of a service, with their changes
    History {
        /// The project, such as shop, or the service, such as shop/web
        #[arg(value_name = "PROJECT|PROJECT/SERVICE", value_parser = commands::history::parse_name)]
        name: String,
    },
    /// Return a project to its previous release, or services to their previous revision
    ///
    /// For a project, prints the plan, and then changes each service after its dependencies. Renamed and removed services return, and those
    /// that the release lacks are removed. A service with data needs your confirmation. Jobs never run again, and migrations are not undone.
    ///
    /// Services that you list return one after another, and keep their number of replicas. After an interrupted `docker compose up`, a
    /// service returns to the revision that ran before.
    ///
    /// The restored version gets a new number. After a rollback, or after a failed deploy that was undone, the command needs --to.
    Rollback(commands::rollback::RollbackArgs),
    /// Change the number of replicas of a service, with its current revision
    ///
    /// Reads no compose file, so it does not undo a rollback. The next `docker compose up` restores the number of the file.
    Scale(commands::scale::ScaleArgs),
    /// List, create and remove application networks
    Networks(commands::networks::NetworksArgs),
    /// List the ports that all nodes forward, with their services and instances
    ///
    /// A container requests them with the label arpanet.ingress=8080:80, or with arpanet2 run --ingress.
    Ingress,
    /// List the URLs of services with their certificates, or change the settings of HTTPS
    ///
    /// A service gets a URL with the label arpanet.url=https://shop.example.com. The cluster then runs Caddy, and orders the certificate.
    #[allow(rustdoc::bare_urls, reason = "the text is the command's help")]
    Https(commands::https::HttpsArgs),
    /// Print the addresses of a name, one per line
    Resolve {
        /// A service, or a full name such as web.service.consul or node1.node.consul
        name: String,
    },
    /// Explain step by step why a connection works or fails, or why a container is on its node
    Why(commands::why::WhyArgs),
    /// Register a service instance
    Register(commands::services::RegisterArgs),
    /// Remove a service instance
    Deregister {
        /// The id of the instance, as listed by `services`
        id: InstanceId,
    },
    /// Run a container on this node or another one
    Run(Box<commands::run::RunArgs>),
    /// Pull an image, also if it is present
    Pull {
        /// The image, such as nginx:1 or registry.example:5000/team/web:1
        image: String,
        /// The node that stores the image, by name or address [default: this node]
        #[arg(long)]
        node: Option<NodeRef>,
    },
    /// Copy an image to other nodes, without a registry
    Push {
        /// The tag of an image that any node has, such as web:1
        image: String,
        /// The nodes that get the image, by name or address [default: all nodes that can run it]
        #[arg(value_name = "NODE")]
        nodes: Vec<NodeRef>,
    },
    /// List the containers of this node, or of the cluster
    Ps(commands::containers::PsArgs),
    /// Print or search the output of a container, a service or a project
    Logs(commands::logs::LogsArgs),
    /// Run a command in a running container, or in a replica of a service
    ///
    /// Exits with the code of the command, 127 if the command does not exist, 126 if it cannot be started, or 125 after any other error.
    Exec(commands::exec::ExecArgs),
    /// Stop and remove containers
    Rm(commands::containers::RmArgs),
    /// Add an address to a running container
    Attach(commands::containers::AttachArgs),
    /// Remove an address from a running container
    Detach(commands::containers::DetachArgs),
    /// Open an address again that `hide` has closed
    Expose {
        /// The system subnet
        subnet: HideableSubnet,
    },
    /// Close the Docker API or the discovery address of this node
    Hide {
        /// The system subnet
        subnet: HideableSubnet,
    },
    /// Remove a failed node from the cluster, and rotate the cluster key
    ///
    /// Names the data that the cluster gives up with the node, and the published ports that it had. In a terminal, it asks first, and offers
    /// this node as the new home of those ports. Without a terminal, a node with data needs --yes.
    Forget(commands::forget::ForgetArgs),
    /// Make a client a server
    ///
    /// Works on a boot or server node, and interrupts no container. If all servers are lost, run it with --recover on each remaining node
    /// instead. That removes the former servers from the cluster, and the new server then needs `arpanet2 passwd`.
    Promote(commands::roles::PromoteArgs),
    /// Make a server a client
    ///
    /// Works on a boot or server node, and interrupts no container. Another server must be running.
    Demote {
        /// The name or the address of the server
        node: NodeRef,
    },
    /// Rotate the cluster key
    ///
    /// Works on a boot or server node. The key encrypts the messages between nodes. Connections of containers are not affected. Nodes that are down receive the new
    /// key when they return. Not available with weave.
    Rekey,
    /// Change the password of the cluster, revoke all join tokens, and rotate the cluster key
    ///
    /// Works on a boot or server node. Nodes can no longer join with the old password. Existing nodes do not need a password. Root can change it without the
    /// old one. With weave, the key stays the same, and only the password of this server changes.
    Passwd(commands::keys::PasswdArgs),
    /// Create, list and revoke tokens, with which hosts join without the password
    ///
    /// Works on a boot or server node. Every server accepts a token in place of the password. During a partition, each side with a server can
    /// grant all remaining uses.
    Token(commands::token::TokenArgs),
    /// Set or remove labels of a node, and print all its labels
    ///
    /// The node must be running, and stores them. It can have 32. A key has up to 63 letters, digits and ._/-, and a value up to 200 bytes.
    Label(commands::label::LabelArgs),
    /// Remove the services of a node from DNS and ingress, without stopping its containers
    Drain(commands::drain::DrainArgs),
    /// Return the services of a drained node to DNS and ingress
    Undrain {
        /// The name or the address of the node
        node: NodeRef,
    },
    /// Move containers to other nodes
    ///
    /// Each is created again from its image and its settings. If one without volumes does not become ready there, it stays on its node.
    Move(commands::moves::MoveArgs),
    /// Spread the containers without data evenly over the nodes, with as few moves as possible
    Rebalance {
        /// Only print the plan
        #[arg(long)]
        dry_run: bool,
    },
    /// Show or change when containers of a dead host start on another node, and list the nodes that would take over
    Failover(commands::failover::FailoverArgs),
    /// Export or import the files of a volume, on any node
    Volume(commands::volume::VolumeArgs),
    /// Run the Docker client for the engine of a node
    Docker(commands::docker::DockerArgs),
    /// Run the program consul for the Consul agent of this node
    Consul(commands::consul::ConsulArgs),
    /// Use the key-value store of Consul, and run commands with its locks
    Kv(commands::kv::KvArgs),
    /// Print the addresses of a node
    Addr {
        /// The name or the address of the node
        node: NodeRef,
    },
    /// Simulate several hosts on this machine, with network namespaces
    Lab(commands::lab::LabArgs),
    /// Show the main features on this machine, with three simulated hosts
    Demo {
        /// Keep the cluster running until Ctrl-C, and serve the page of `arpanet2 ui` for it
        #[arg(long)]
        ui: bool,
    },
    /// Print the completions for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Print the manual page, or write all of them to a directory
    Man {
        /// Write the pages of all commands to this directory
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Run the agent
    #[command(hide = true)]
    Agent {
        #[arg(long)]
        foreground: bool,
    },
    /// Move the processes that outlive the agent out of its systemd service
    #[command(hide = true)]
    DetachHelpers,
    /// Run the supervisor of a simulated host
    #[command(hide = true, disable_help_flag = true)]
    HostSupervisor(PassThroughArgs),
    /// Serve a web page, in the demo
    #[command(hide = true)]
    Hello {
        #[arg(long)]
        port: u16,
    },
    /// Fetch a web page, in the demo
    #[command(hide = true)]
    Fetch { url: String },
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
    pub(crate) args: Vec<OsString>,
}

/// Parses the serialized name of an enum's variant, and otherwise fails with `message`.
pub(crate) fn parse_variant<T: DeserializeOwned>(text: &str, message: &str) -> Result<T, Error> {
    serde_json::from_value(text.into()).map_err(|_| Error::new(ErrorKind::InvalidInput, message))
}
