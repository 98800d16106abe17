//! A small PaaS with an embedded node. Run it as root on each host.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use arpanet_client::NodeClient;
use arpanet_core::admission::TokenRequest;
use arpanet_core::roster::Role;

use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_node::Node;
use clap::Parser;
use examples::paas::App;
use tokio::signal::unix::{SignalKind, signal};

const SECRET_VARIABLE: &str = "JOIN_SECRET";
const SOCKET: &str = "/run/arpanet2/agent.sock";

/// A small PaaS on arpanet2
#[derive(Parser)]
#[command(name = "tiny-paas")]
enum Command {
    /// Create a cluster with the password in JOIN_SECRET, and run its first node
    Boot {
        /// The address of this node, such as 0.1
        address: NodeAddr,
    },
    /// Join a cluster with the token in JOIN_SECRET, and run a node
    Join {
        /// The address of this node, such as 0.2
        address: NodeAddr,
        /// The IP address or host name of a server
        server: String,
    },
    /// Print a token with which one host can join as a server
    Token,
    /// Deploy, update or scale an app
    Deploy {
        /// The description of the app, in JSON
        file: PathBuf,
    },
    /// Remove the containers of an app, and keep its volume
    Remove {
        /// The name of the app
        name: String,
    },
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
        Command::Boot { address } => serve(address, None).await,
        Command::Join { address, server } => serve(address, Some(server)).await,
        Command::Token => {
            let mut request = TokenRequest::default();
            request.role = Role::Server;
            let created = NodeClient::new(SOCKET)?.create_token(&request).await?;
            println!("{}", created.token);
            Ok(())
        }
        Command::Deploy { file } => deploy(&file).await,
        Command::Remove { name } => {
            App::remove(&*NodeClient::new(SOCKET)?.deployments(), &name).await
        }
    }
}

/// Runs the node until a signal or `arpanet2 stop` ends it. Containers keep running.
async fn serve(address: NodeAddr, server: Option<String>) -> Result<()> {
    let secret = std::env::var(SECRET_VARIABLE).map_err(|_| {
        let message = format!("{SECRET_VARIABLE} is not set");
        Error::new(ErrorKind::InvalidInput, message)
            .with_hint("set it to a new password for boot, or to the output of `tiny-paas token`")
    })?;
    let mut terminate = signal(SignalKind::terminate()).map_err(|source| {
        Error::new(ErrorKind::Internal, "cannot handle signals").with_source(source)
    })?;
    let builder = Node::builder().address(address);
    let node = match server {
        Some(server) => builder.join(secret, server).await?,
        None => builder.boot(secret).await?,
    };
    let services = node.deployments().list().await?;
    println!("{address} is ready, and knows {} services", services.len());
    tokio::select! {
        result = node.stopped() => return result,
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    node.shutdown().await
}

/// Deploys through the node of this host, which another process runs.
async fn deploy(file: &Path) -> Result<()> {
    let json = std::fs::read_to_string(file).map_err(|source| {
        let message = format!("could not read {}", file.display());
        Error::new(ErrorKind::InvalidInput, message).with_source(source)
    })?;
    let (app, deployments) = (App::parse(&json)?, NodeClient::new(SOCKET)?.deployments());
    app.deploy(&*deployments, |line| println!("{line}")).await
}
