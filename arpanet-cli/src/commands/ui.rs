//! `arpanet2 ui`

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use arpanet_client::{NodeClient, Status};
use arpanet_core::{ErrorKind, Result};
use arpanet_ui::UiServer;
use clap::Args;
use serde::Serialize;

use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::output::{print_message, printable};
use crate::signals;

pub(super) const DEFAULT_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9521);
/// An ordinary user of the laptop cannot listen at lower ports.
const FIRST_USER_PORT: u16 = 1024;

#[derive(Debug, Args)]
pub(crate) struct UiArgs {
    /// The IP address and port of the page, or one of them. Port 0 selects a free one
    #[arg(long, value_name = "IP:PORT", default_value_t = DEFAULT_ADDRESS, value_parser = parse_address)]
    listen: SocketAddr,
}

/// The ways to open the page.
#[derive(Debug, Serialize)]
struct Invitation {
    url: String,
    /// Forwards a port of another computer to the page.
    ssh_command: String,
    /// The page on that computer.
    forwarded_url: String,
}

pub(crate) async fn run(context: &CommandContext, args: &UiArgs) -> Result<()> {
    let agent = context.client()?;
    let status = agent.status().await?;
    let server = bind(args.listen).await?;
    if !args.listen.ip().to_canonical().is_loopback() {
        print_message(format!(
            "warning: other hosts can connect to {}, and the token is not encrypted on the way; logs and requests appear only through ssh",
            args.listen.ip()
        ));
    }
    serve(context, server, agent, underlay_ip(&status)).await
}

pub(super) async fn bind(address: SocketAddr) -> Result<UiServer> {
    let server = UiServer::bind(address).await;
    server.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => error
            .with_hint("ip address lists its addresses; without --listen, the page uses 127.0.0.1"),
        _ => error.with_hint("--listen 127.0.0.1:0 selects a free port"),
    })
}

/// Prints the address of the page, and serves it until a signal ends the program. `host_ip` is the one for ssh.
pub(super) async fn serve(
    context: &CommandContext,
    server: UiServer,
    agent: NodeClient,
    host_ip: Option<IpAddr>,
) -> Result<()> {
    let termination = signals::termination()?;
    let address = server.address();
    let port = Some(address.port())
        .filter(|port| *port >= FIRST_USER_PORT)
        .unwrap_or(DEFAULT_ADDRESS.port());
    let destination = ssh_destination(|name| std::env::var(name).ok(), host_ip);
    let invitation = Invitation {
        url: server.url(),
        ssh_command: format!(
            "ssh -N -L {} {destination}",
            quote(&format!("{port}:{address}"))
        ),
        forwarded_url: server.url_at((Ipv4Addr::LOCALHOST, port).into()),
    };
    context.print(&invitation, render)?;
    tokio::select! {
        result = server.serve(agent) => result,
        () = termination => Ok(()),
    }
}

fn render(
    Invitation {
        url,
        ssh_command,
        forwarded_url,
    }: &Invitation,
) -> String {
    let then = match forwarded_url == url {
        true => String::new(),
        false => format!("and open:\n  {forwarded_url}\n"),
    };
    format!(
        "Open this address in a browser:\n  {url}\nOn another computer, first run:\n  {ssh_command}\n{then}Ctrl-C stops the page."
    )
}

/// Returns the address of this host on the underlay, if its node knows it.
pub(super) fn underlay_ip(status: &Status) -> Option<IpAddr> {
    let node = status
        .nodes
        .iter()
        .find(|it| it.address == status.node.address)?;
    Some(node.endpoint?.ip().to_canonical()).filter(|ip| !ip.is_unspecified())
}

/// Returns the last arguments of `ssh`: those of the user's session if they are known.
fn ssh_destination(variable: impl Fn(&str) -> Option<String>, host_ip: Option<IpAddr>) -> String {
    // It has the IP address and the port of the client, then those of the server.
    let connection = variable("SSH_CONNECTION").unwrap_or_default();
    let mut server = connection.split(' ').skip(2).map(str::to_owned);
    let host = (server.next().or(host_ip.map(|ip| ip.to_string()))).unwrap_or_else(|| {
        nix::unistd::gethostname()
            .unwrap_or_default()
            .display()
            .to_string()
    });
    let port = server
        .next()
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port != 22);
    let user = variable("SUDO_USER")
        .or(variable("USER"))
        .unwrap_or_else(|| "root".to_owned());
    let port = port.map(|port| format!("-p {port} ")).unwrap_or_default();
    port + &quote(&format!("{user}@{host}"))
}

/// Only a text with a NUL cannot be quoted, and a printable one has none.
fn quote(word: &str) -> String {
    let word = printable(word);
    shlex::try_quote(&word).unwrap_or_default().into_owned()
}

fn parse_address(text: &str) -> Result<SocketAddr> {
    let text = text
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let text = text.to_ascii_lowercase().replace("localhost", "127.0.0.1");
    let with_ip = |ip| SocketAddr::new(ip, DEFAULT_ADDRESS.port());
    let with_port = |port| SocketAddr::new(DEFAULT_ADDRESS.ip(), port);
    (text.parse().ok())
        .or_else(|| text.trim_matches(['[', ']']).parse().ok().map(with_ip))
        .or_else(|| {
            text.strip_prefix(':')
                .unwrap_or(&text)
                .parse()
                .ok()
                .map(with_port)
        })
        .ok_or_else(|| {
            usage_error(
                "it must be an IP address, a port up to 65535, or both",
                "write it as in 127.0.0.1:9521",
            )
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_an_address_a_port_or_both() {
        for (text, expected) in [
            ("8000", "127.0.0.1:8000"),
            (":8000", "127.0.0.1:8000"),
            ("http://Localhost:8000/", "127.0.0.1:8000"),
            ("0.0.0.0", "0.0.0.0:9521"),
            ("::1", "[::1]:9521"),
            ("[::]:80", "[::]:80"),
        ] {
            assert_eq!(parse_address(text).unwrap().to_string(), expected);
        }
        for text in ["", "70000", "node1:80", "127.0.0.1:"] {
            assert!(parse_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn ssh_uses_the_session_of_the_user() {
        let destination = |variables: &[(&str, &str)]| {
            let variable =
                |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned());
            ssh_destination(variable, "192.0.2.1".parse().ok())
        };
        assert_eq!(destination(&[]), "root@192.0.2.1");
        assert_eq!(
            destination(&[("USER", "root"), ("SUDO_USER", "corp\\ops")]),
            r#""corp\\ops@192.0.2.1""#
        );
        let session = ("SSH_CONNECTION", "198.51.100.7 50000 203.0.113.5 2222");
        assert_eq!(
            destination(&[("USER", "ops"), session]),
            "-p 2222 ops@203.0.113.5"
        );
    }
}
