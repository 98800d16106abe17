//! A small PaaS with an embedded node. Run it as root on each host.

use std::process::ExitCode;
use std::time::Duration;

use arpanet_client::NodeClient;
use arpanet_core::admission::TokenRequest;
use arpanet_core::roster::Role;
use arpanet_core::runtime::{Check, ContainerSpec, NetRequest, Probe};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, ServiceName};
use arpanet_node::Node;
use clap::{Args, Parser};
use examples::paas::{App, Controller};
use tokio::signal::unix::{SignalKind, signal};

const SECRET_VARIABLE: &str = "JOIN_SECRET";
const SOCKET: &str = "/run/arpanet2/agent.sock";

/// A small PaaS on arpanet2
#[derive(Parser)]
#[command(name = "tiny-paas")]
enum Command {
    /// Create a cluster with the password in JOIN_SECRET, and run its first node
    Boot(NodeArgs),
    /// Join a cluster with the token in JOIN_SECRET, and run a node
    Join {
        #[command(flatten)]
        node: NodeArgs,
        /// The IP address or host name of a server
        server: String,
    },
    /// Print a token with which one host can join as a server
    Token,
    /// Deploy, update or scale an app
    Deploy(DeployArgs),
}

#[derive(Args)]
struct NodeArgs {
    /// The address of this node, such as 0.1
    address: NodeAddr,
    /// Seconds for which a node must be down before its replicas are replaced
    #[arg(long, default_value_t = 10)]
    grace: u64,
}

#[derive(Args)]
struct DeployArgs {
    /// The name of the app and of its service
    name: ServiceName,
    /// The image of its containers
    image: String,
    /// The number of containers; 0 removes all of them
    #[arg(long, default_value_t = 1)]
    replicas: usize,
    /// The port of the service
    #[arg(long, default_value_t = 80)]
    port: u16,
    /// The health check, such as http:/health
    #[arg(long, default_value = "tcp")]
    check: Probe,
    /// The name or CIDR of the network
    #[arg(long, default_value = "10.1.0.0/16")]
    net: NetRequest,
}

fn main() -> ExitCode {
    arpanet_node::run_helper();
    let Err(error) = execute(Command::parse()) else {
        return ExitCode::SUCCESS;
    };
    eprintln!("error: {}", error.message_with_causes());
    if let Some(hint) = error.hint() {
        eprintln!("hint: {hint}");
    }
    ExitCode::FAILURE
}

#[tokio::main]
async fn execute(command: Command) -> Result<()> {
    match command {
        Command::Boot(node) => serve(node, None).await,
        Command::Join { node, server } => serve(node, Some(server)).await,
        Command::Token => {
            let mut request = TokenRequest::default();
            request.role = Role::Server;
            let created = NodeClient::new(SOCKET)?.create_token(&request).await?;
            println!("{}", created.token);
            Ok(())
        }
        Command::Deploy(args) => deploy(args).await,
    }
}

/// Runs the node and its control loop until a signal or `arpanet2 stop` ends them. Containers keep running.
async fn serve(args: NodeArgs, server: Option<String>) -> Result<()> {
    let secret = std::env::var(SECRET_VARIABLE).map_err(|_| {
        let message = format!("{SECRET_VARIABLE} is not set");
        Error::new(ErrorKind::InvalidInput, message)
            .with_hint("set it to a new password for boot, or to the output of `tiny-paas token`")
    })?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|source| {
        Error::new(ErrorKind::Internal, "cannot handle signals").with_source(source)
    })?;
    let builder = Node::builder().address(args.address);
    let node = match server {
        Some(server) => builder.join(secret, server).await?,
        None => builder.boot(secret).await?,
    };
    println!("{} is ready", args.address);

    let controller = Controller::new(node.cluster().clone(), Duration::from_secs(args.grace));
    let control_loop = controller.run(|report| match report {
        Ok(step) => println!("{step}"),
        Err(error) => eprintln!("warning: {}", error.message_with_causes()),
    });
    tokio::select! {
        result = node.stopped() => return result,
        () = control_loop => {}
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    node.shutdown().await
}

/// Stores the desired state through the node of this host. The leader does the rest.
async fn deploy(args: DeployArgs) -> Result<()> {
    let mut spec = ContainerSpec::image(args.image)
        .service(args.name.clone(), args.port)
        .check(Check::new(args.check));
    spec.nets.push(args.net);
    let app = App {
        name: args.name,
        replicas: args.replicas,
        spec,
    };
    let (key, value) = app.to_record()?;
    NodeClient::new(SOCKET)?.put_record(&key, &value).await?;
    println!("{} has the revision {}", app.name, app.revision());
    Ok(())
}
