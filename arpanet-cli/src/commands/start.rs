//! `arpanet2 boot`, `server` and `client`: the commands that start a new node.

use std::net::SocketAddr;

use arpanet_core::addr::UNDERLAY_PORT;
use arpanet_core::roster::Role;
use arpanet_core::{Error, ErrorKind, NodeAddr, NodeName, Result};
use arpanet_node::settings::{
    DiscoveryKind, DnsKind, NodeSettings, OverlayKind, RuntimeKind, StackKind, TunnelMode,
};
use arpanet_node::start_protocol::{NodeSpec, StartRequest, StartTask};
use arpanet_weave::RouterPassword;
use clap::Args;

use super::doctor;
use super::setup::contexts;
use crate::context::{CommandContext, require_root};
use crate::error_output::usage_error;
use crate::output::print_message;
use crate::password::{PasswordOptions, read_new_password, read_password};
use crate::service::AgentService;
use crate::{block_on, endpoint, launch, node_name};

#[derive(Debug, Args)]
pub(crate) struct BootArgs {
    /// The address of this node, A.B
    address: NodeAddr,
    /// The password of the new cluster, or - to read it from standard input. Without it, you are asked for a password
    pub(crate) password: Option<String>,
    #[command(flatten)]
    password_options: PasswordOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// Arguments of `server` and `client`.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// The address of this node, A.B
    pub(crate) address: NodeAddr,
    /// SEED-ADDR SEED-IP: address and IP of a boot or server node. The password or a token can precede them; - reads it from standard input.
    /// Without --password-file and ARPANET2_PASSWORD, you are asked for it
    #[arg(required = true, num_args = 2..=3, value_names = ["SEED-ADDR", "SEED-IP"])]
    pub(crate) positional: Vec<String>,
    /// Take over the address of a node that is down
    #[arg(long)]
    pub(crate) replace: bool,
    #[command(flatten)]
    pub(crate) password: PasswordOptions,
    #[command(flatten)]
    node: NodeOptions,
}

impl JoinArgs {
    /// Whether the arguments are SEED-ADDR SEED-IP PASSWORD.
    pub(crate) fn has_password_last(&self) -> bool {
        let is_node = |text: &String| text.parse::<NodeAddr>().is_ok();
        matches!(self.positional.as_slice(), [first, second, _] if is_node(first) && !is_node(second))
    }
}

/// Options of a new node.
#[derive(Debug, Clone, Args)]
struct NodeOptions {
    /// The name of the node [default: the host name]
    #[arg(long, env = "ARPANET2_NAME")]
    name: Option<NodeName>,
    /// The address at which other nodes reach this one, if it is behind NAT, or a host name that follows its changing address
    #[arg(long, value_name = "HOST[:PORT]", env = "ARPANET2_ADVERTISE")]
    advertise: Option<String>,
    /// The port for joins (TCP), gossip and the WireGuard implementation of the agent (UDP) [default: 51820]
    #[arg(long, env = "ARPANET2_PORT")]
    port: Option<u16>,
    /// The container runtime [default: docker if its engine is installed, otherwise process]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_RUNTIME")]
    runtime: Option<RuntimeKind>,
    /// A set of backends; --overlay, --discovery and --runtime take precedence [default: embedded]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_STACK")]
    stack: Option<StackKind>,
    /// The overlay network; all nodes need the same [default: wireguard]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_OVERLAY")]
    overlay: Option<OverlayKind>,
    /// The WireGuard implementation [default: auto]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_TUNNEL")]
    tunnel: Option<TunnelMode>,
    /// The password of an existing weave network to join; uses the weave router of this host if one is running
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "ARPANET2_WEAVE_PASSWORD",
        hide_env_values = true
    )]
    weave_password: Option<String>,
    /// The service discovery; all nodes need the same [default: gossip]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_DISCOVERY")]
    discovery: Option<DiscoveryKind>,
    /// The DNS server for service names [default: watch]
    #[arg(long, value_enum, ignore_case = true, env = "ARPANET2_DNS")]
    dns: Option<DnsKind>,
    /// Stay in the foreground
    #[arg(long)]
    foreground: bool,
    /// Run the agent without the systemd service; the node then does not return after a reboot
    #[arg(long)]
    no_service: bool,
}

pub(crate) fn boot(context: &CommandContext, args: BootArgs) -> Result<()> {
    let node = node_spec(context, args.address, &args.node)?;
    let password = read_new_password(args.password.as_deref(), &args.password_options)?;
    let request = StartRequest {
        task: StartTask::Boot { node },
        password: Some(password),
    };
    let operation = format!("booting {}", args.address);
    start_new_node(context, &request, &args.node, &operation)?;
    contexts::add_endpoint(&context.paths());
    print_message(format!("node {} is up", args.address));
    contexts::usage(&context.paths())
        .into_iter()
        .for_each(print_message);
    Ok(())
}

pub(crate) fn join(context: &CommandContext, args: JoinArgs, role: Role) -> Result<()> {
    let (password, seed, seed_ip) = match args.positional.as_slice() {
        [seed, _, _] if args.has_password_last() => {
            return Err(usage_error(
                "the password must precede the address and IP of the seed",
                &format!(
                    "use arpanet2 {role} {} PASSWORD {seed} SEED-IP",
                    args.address
                ),
            ));
        }
        [password, seed, ip] => (Some(password.as_str()), seed, ip),
        [_, seed] if seed.parse::<NodeAddr>().is_ok() => {
            return Err(usage_error(
                format!("the IP of the seed {seed} is missing"),
                "it follows the address of the seed, as in arpanet2 server 0.2 0.1 192.168.8.120",
            ));
        }
        [seed, ip] => (None, seed, ip),
        _ => {
            return Err(usage_error(
                "the address and IP of the seed are missing",
                "use arpanet2 server A.B SEED-ADDR SEED-IP, such as arpanet2 server 0.2 0.1 192.168.8.120",
            ));
        }
    };
    let node = node_spec(context, args.address, &args.node)?;
    // Only members know the names of nodes.
    let seed: NodeAddr = seed.parse().map_err(|error: Error| {
        match seed.starts_with(char::is_alphabetic) {
            true => error.with_hint(
                "the seed needs its address, such as 0.1, not its name; arpanet2 nodes on a member shows it",
            ),
            false => error,
        }
    })?;
    let endpoint = endpoint::resolve_peer(seed_ip, node.settings.port, node.settings.overlay)?;
    if seed == args.address {
        return Err(usage_error(
            format!("{seed} is both this node and its seed"),
            "the first address is for this node, and the second one is the address of the seed",
        ));
    }
    let password = read_password(password, &args.password)?;
    let mut request = StartRequest {
        task: StartTask::Join {
            node,
            role,
            seed,
            endpoint,
            replace: args.replace,
        },
        password: Some(password),
    };
    let operation = format!("joining as {}", args.address);
    let mut result = start_new_node(context, &request, &args.node, &operation);
    let has_default_name = args.node.name.is_none() && context.config.name.is_none();
    if let (Err(error), StartTask::Join { node, .. }) = (&result, &mut request.task)
        && has_default_name
        && is_name_conflict(error)
    {
        let name = node_name::with_address(node.name.as_str(), node.address)?;
        print_message(format!(
            "note: this node is named {name}, because another one is named {}",
            node.name
        ));
        node.name = name;
        result = start_new_node(context, &request, &args.node, &operation);
    }
    result?;
    contexts::add_endpoint(&context.paths());
    if args.replace {
        block_on(async {
            crate::confirmation::warn_about_missing_data(context).await;
            Ok(())
        })?;
    }
    if let Ok(Some(mismatch)) = block_on(async { context.client()?.family_mismatch().await }) {
        let hint = mismatch.hint.unwrap_or_default();
        print_message(format!("warning: {}\nhint: {hint}", mismatch.message));
    }
    print_message(format!("node {} is up", args.address));
    Ok(())
}

/// Whether a seed has rejected the name of a node. Only the hint distinguishes that from a rejected address.
fn is_name_conflict(error: &Error) -> bool {
    error.kind() == ErrorKind::AlreadyExists
        && error.hint().is_some_and(|hint| hint.contains("--name"))
}

/// Starts the agent and waits until its node can be used. In the foreground, returns only after an error.
fn start_new_node(
    context: &CommandContext,
    request: &StartRequest,
    options: &NodeOptions,
    operation: &str,
) -> Result<()> {
    require_root("start a node")?;
    if options.foreground {
        return Err(launch::exec_agent(context, request));
    }
    // On a member, the agent rejects the request. The service would then resume the node.
    if options.no_service || context.paths().node_file().exists() {
        return launch::start_in_background(context, request, operation);
    }
    match AgentService::find(context) {
        Ok(service) => {
            launch::start_as_service(context, service, request, operation)?;
            block_on(doctor::warn_about_firewall(context))
        }
        Err(reason) => {
            launch::start_in_background(context, request, operation)?;
            print_message(format!(
                "note: run arpanet2 start after each reboot, because {reason}"
            ));
            Ok(())
        }
    }
}

/// Combines flags, configuration and defaults.
fn node_spec(
    context: &CommandContext,
    address: NodeAddr,
    options: &NodeOptions,
) -> Result<NodeSpec> {
    let config = &context.config;
    // All flags take precedence over the configuration. In both, a single backend takes precedence over the stack.
    let stack = options.stack;
    let overlay = options.overlay.or(stack.map(StackKind::overlay));
    let overlay = overlay.unwrap_or(config.overlay_kind());
    let discovery = options.discovery.or(stack.map(StackKind::discovery));
    let runtime = options.runtime.or(stack.and_then(StackKind::runtime));
    let port = options.port.or(config.port).unwrap_or(UNDERLAY_PORT);
    let (advertise, advertised_name) =
        match options.advertise.as_ref().or(config.advertise.as_ref()) {
            None => (None, None),
            Some(text) => {
                let addresses = endpoint::resolve(text, port, overlay)?;
                let text = endpoint::with_port(text, port);
                match text.parse::<SocketAddr>() {
                    Ok(_) => (addresses.first().copied(), None),
                    Err(_) => (None, Some(text)),
                }
            }
        };
    let settings = NodeSettings {
        port,
        advertised_name,
        overlay,
        discovery: discovery.unwrap_or(config.discovery_kind()),
        runtime: runtime.unwrap_or(config.runtime_kind()),
        dns: options.dns.or(config.dns).unwrap_or_default(),
        tunnel: options.tunnel.or(config.tunnel).unwrap_or_default(),
        weave_password: options.weave_password.as_deref().map(RouterPassword::new),
    };
    check_conflicts(options, &settings)?;
    endpoint::check_host_families(advertise, overlay)?;
    let name = match (&options.name, &config.name) {
        (Some(name), _) => name.clone(),
        (None, Some(name)) => name.parse()?,
        (None, None) => node_name::default_name(address)?,
    };
    Ok(NodeSpec {
        address,
        name,
        advertise,
        settings,
    })
}

/// Rejects options that the selected backends cannot use.
fn check_conflicts(options: &NodeOptions, settings: &NodeSettings) -> Result<()> {
    if settings.dns == DnsKind::Consul && settings.discovery != DiscoveryKind::Consul {
        return Err(usage_error(
            "--dns consul requires the service discovery consul",
            "add --discovery consul, or use --dns watch",
        ));
    }
    match (settings.overlay, options.weave_password.as_deref()) {
        (OverlayKind::Weave, _) if options.tunnel.is_some() => Err(usage_error(
            "--tunnel requires the overlay wireguard",
            "remove --tunnel, or add --overlay wireguard",
        )),
        (OverlayKind::Wireguard, Some(_)) => Err(usage_error(
            "--weave-password requires the overlay weave",
            "add --overlay weave",
        )),
        (_, Some("")) => Err(usage_error(
            "the password of the weave network is empty",
            "arpanet2 cannot join a weave network without a password, because it is not encrypted",
        )),
        _ => Ok(()),
    }
}
