//! `arpanet2 lab`

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;

use arpanet_core::blocking::run_blocking;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_lab::{
    HostStatus, HostSupervisorCommand, IpFamily, Lab, LabConfig, Nat, Protocol, StopMode,
};
use arpanet_node::{Paths, host};
use clap::{Args, Subcommand};

use crate::args::parse_variant;
use crate::context::CommandContext;
use crate::error_output::strip_error_prefix;
use crate::output::{spinner, table};

#[derive(Debug, Args)]
pub(crate) struct LabArgs {
    /// The directory of the lab
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/run/arpanet2-lab",
        env = "ARPANET2_LAB_DIR"
    )]
    dir: PathBuf,
    #[command(subcommand)]
    command: LabCommand,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Create simulated hosts
    Up {
        /// The number of hosts
        #[arg(long, default_value_t = 3)]
        hosts: u8,
        /// Run a Docker engine with the image arpanet2-lab on each host
        #[arg(long)]
        docker: bool,
        /// The address families of the hosts: ipv4, ipv6 or dual
        #[arg(long, value_parser = parse_family, default_value = "ipv4")]
        family: IpFamily,
    },
    /// Start or stop the Docker engine of a host
    Engine {
        /// start, stop, restart or kill
        #[arg(value_enum)]
        action: EngineAction,
        /// The host, nodeN
        host: String,
    },
    /// Run a command on a host
    Exec {
        /// The host, nodeN
        host: String,
        /// The id of the user that runs the command
        #[arg(long, default_value_t = 0)]
        user: u32,
        /// The command and its arguments
        #[arg(trailing_var_arg = true, required = true)]
        command: Vec<std::ffi::OsString>,
    },
    /// Disconnect a host from all others, or from one
    Cut {
        /// The host, nodeN
        host: String,
        /// Disconnect it only from this host
        #[arg(long)]
        from: Option<String>,
    },
    /// Undo all cuts and blocks, of one host or of all
    Heal {
        /// The host, nodeN
        host: Option<String>,
    },
    /// Drop all packets of a protocol from and to a host
    Block {
        /// The host, nodeN
        host: String,
        /// tcp or udp
        #[arg(value_parser = parse_protocol)]
        protocol: Protocol,
    },
    /// Power off a host
    Kill {
        /// The host, nodeN
        host: String,
    },
    /// Power on a host, and resume its node with the agent
    Start {
        /// The host, nodeN
        host: String,
    },
    /// Change the IP address of a host
    Readdress {
        /// The host, nodeN
        host: String,
        /// Its new IPv4 address; the IPv6 address follows, as 2001:db8:9::7 for 192.168.9.7
        ip: Ipv4Addr,
    },
    /// Change the address families of a host
    Family {
        /// The host, nodeN
        host: String,
        /// ipv4, ipv6 or dual
        #[arg(value_parser = parse_family)]
        family: IpFamily,
    },
    /// Put a host behind NAT, with the public address 198.18.x.y
    Nat {
        /// The host, nodeN
        host: String,
        /// cone, symmetric or none
        #[arg(value_parser = parse_nat)]
        kind: Nat,
    },
    /// List the hosts
    Status,
    /// Remove all simulated hosts
    Down,
}

/// An operation on a Docker engine.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum EngineAction {
    /// Start the engine
    Start,
    /// Shut the engine down
    Stop,
    /// Shut the engine down and start it again
    Restart,
    /// Kill the engine
    Kill,
}

fn parse_protocol(text: &str) -> Result<Protocol> {
    parse_variant(text, "the protocol must be tcp or udp")
}

fn parse_family(text: &str) -> Result<IpFamily> {
    parse_variant(text, "the family must be ipv4, ipv6 or dual")
}

fn parse_nat(text: &str) -> Result<Nat> {
    parse_variant(text, "the kind must be cone, symmetric or none")
}

/// Waits for other commands that change the state file of the lab. They would overwrite each other's changes.
async fn lock_for(args: &LabArgs) -> Result<Option<File>> {
    use LabCommand::{Engine, Exec, Status};
    if matches!(args.command, Exec { .. } | Engine { .. } | Status) {
        return Ok(None);
    }
    // The command itself reports a missing lab.
    let directory = File::open(&args.dir).ok();
    run_blocking(move || Ok(directory.filter(|directory| directory.lock().is_ok()))).await
}

pub(crate) async fn run(context: &CommandContext, args: LabArgs) -> Result<ExitCode> {
    let supervisor = HostSupervisorCommand::new(host::current_program()?, ["host-supervisor"]);
    let _lock = lock_for(&args).await?;
    let config = LabConfig::new(args.dir, supervisor);
    let lab = || Lab::open(config.clone());
    match args.command {
        LabCommand::Up {
            hosts,
            docker,
            family,
        } => {
            let spinner = spinner("creating the hosts");
            let lab = Lab::up(config.docker(docker).family(family), hosts).await?;
            spinner.finish_and_clear();
            context.print(&*lab.status()?, render)?;
        }
        LabCommand::Exec {
            host,
            user,
            command,
        } => {
            let status = lab()?.command(&host, user, &command)?.status();
            let status = status.map_err(|source| {
                Error::new(ErrorKind::Internal, "could not start the command").with_source(source)
            })?;
            let code = status.code().and_then(|code| u8::try_from(code).ok());
            return Ok(code.unwrap_or(1).into());
        }
        LabCommand::Cut { host, from } => lab()?.cut(&host, from.as_deref()).await?,
        LabCommand::Heal { host } => lab()?.heal(host.as_deref()).await?,
        LabCommand::Block { host, protocol } => lab()?.block(&host, protocol).await?,
        LabCommand::Engine { action, host } => match action {
            EngineAction::Start => lab()?.start_docker(&host).await?,
            EngineAction::Stop => lab()?.stop_docker(&host, StopMode::Graceful).await?,
            EngineAction::Restart => {
                lab()?.stop_docker(&host, StopMode::Graceful).await?;
                lab()?.start_docker(&host).await?;
            }
            EngineAction::Kill => lab()?.stop_docker(&host, StopMode::Kill).await?,
        },
        LabCommand::Kill { host } => lab()?.kill(&host).await?,
        LabCommand::Start { host } => start_host(&lab()?, &host).await?,
        LabCommand::Readdress { host, ip } => lab()?.readdress(&host, ip).await?,
        LabCommand::Family { host, family } => lab()?.set_family(&host, family).await?,
        LabCommand::Nat { host, kind } => lab()?.set_nat(&host, kind).await?,
        LabCommand::Status => context.print(&*lab()?.status()?, render)?,
        LabCommand::Down => match lab() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            lab => lab?.down().await?,
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Powers on a host, and resumes its node if it is a member of a cluster, as systemd does on a real host.
async fn start_host(lab: &Lab, host: &str) -> Result<()> {
    lab.start_without_services(host).await?;
    // Both start at once, because an engine with networks of the driver waits for the node.
    let (node_lab, node_host) = (lab.clone(), host.to_owned());
    let node = run_blocking(move || resume_node(&node_lab, &node_host));
    let (engine, node) = tokio::join!(lab.start_services(host), node);
    node.and(engine)
}

fn resume_node(lab: &Lab, host: &str) -> Result<()> {
    let program = host::current_program()?;
    let node_file = Paths::default().node_file();
    let is_member = ["test".as_ref(), "-e".as_ref(), node_file.as_os_str()];
    if !lab.output(host, &is_member)?.status.success() {
        return Ok(());
    }
    let started = lab.output(host, &[program.as_os_str(), "start".as_ref()])?;
    if started.status.success() {
        return Ok(());
    }
    let reason = strip_error_prefix(&started.stderr);
    let message = format!("{host} is running, but its node could not resume: {reason}");
    Err(Error::new(ErrorKind::Unavailable, message))
}

fn render(hosts: &[HostStatus]) -> String {
    table(
        &["HOST", "ADDRESS", "STATE"],
        hosts.iter().map(|host| {
            let mut state = vec![if host.running { "running" } else { "off" }.to_owned()];
            state.extend(host.unplugged.then(|| "disconnected".to_owned()));
            for other in &host.cut_from {
                state.push(format!("disconnected from {other}"));
            }
            if host.nat != Nat::None {
                state.push(format!("behind {:?}", host.nat).to_lowercase() + " NAT");
            }
            for protocol in &host.blocked {
                state.push(format!("{protocol:?} blocked").to_lowercase());
            }
            let ipv4 = (host.family != IpFamily::Ipv6).then(|| host.ip.to_string());
            let addresses =
                Vec::from_iter(ipv4.into_iter().chain(host.ipv6.map(|ip| ip.to_string())));
            vec![host.name.clone(), addresses.join(" "), state.join(", ")]
        }),
    )
}
