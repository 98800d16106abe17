//! `arpanet2 docker A.B ARGS`

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use arpanet_core::addr::{DOCKER_API_PORT, DOCKER_TLS_PORT};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_node::paths::DockerClientFiles;
use clap::Args;

use crate::context::{CommandContext, require_root};

#[derive(Debug, Args)]
pub(crate) struct DockerArgs {
    /// The address of the node, A.B
    address: NodeAddr,
    /// Arguments of the Docker client, such as ps -a
    #[arg(trailing_var_arg = true, required = true)]
    args: Vec<OsString>,
}

/// Replaces this process with the Docker client. Returns only after an error.
pub(crate) fn run(context: &CommandContext, args: &DockerArgs) -> Result<()> {
    let access = if nix::unistd::geteuid().is_root() {
        let files = context.paths().docker_client();
        if !files.certificate().exists() {
            return Err(Error::new(
                ErrorKind::NotFound,
                "this host has no certificate for the Docker APIs of the cluster",
            )
            .with_hint(
                "the agent of a member creates one: run arpanet2 start, or join a cluster",
            ));
        }
        DockerAccess::Certificate(files)
    } else if context.config.unprivileged_api_access {
        DockerAccess::Plaintext
    } else {
        return require_root("access the Docker APIs of the cluster");
    };
    let error = docker_command(args.address, &access, &args.args).exec();
    Err(match error.kind() {
        std::io::ErrorKind::NotFound => {
            let message = "the Docker client is not installed on this host";
            Error::new(ErrorKind::NotFound, message)
                .with_hint("install the program docker; a Docker engine is not needed")
        }
        _ => Error::new(ErrorKind::Unavailable, "could not run the Docker client"),
    }
    .with_source(error))
}

#[derive(Debug)]
enum DockerAccess {
    /// With TLS. Only root can read the files.
    Certificate(DockerClientFiles),
    /// For ordinary users of hosts with `unprivileged_api_access`.
    Plaintext,
}

/// Runs the Docker client for this node. Removes environment variables for other engines.
fn docker_command(node: NodeAddr, access: &DockerAccess, args: &[OsString]) -> Command {
    let mut docker = Command::new("docker");
    let port = match access {
        DockerAccess::Certificate(files) => {
            docker.arg("--tlsverify");
            docker.arg("--tlscacert").arg(files.ca_certificates());
            docker.arg("--tlscert").arg(files.certificate());
            docker.arg("--tlskey").arg(files.key());
            DOCKER_TLS_PORT
        }
        DockerAccess::Plaintext => DOCKER_API_PORT,
    };
    docker
        .arg("-H")
        .arg(format!("tcp://{}:{port}", node.docker()))
        .args(args);
    for name in [
        "DOCKER_HOST",
        "DOCKER_CONTEXT",
        "DOCKER_TLS_VERIFY",
        "DOCKER_TLS",
        "DOCKER_CERT_PATH",
    ] {
        docker.env_remove(name);
    }
    docker
}

#[cfg(test)]
mod tests {
    use arpanet_node::Paths;

    use super::*;

    #[test]
    fn passes_all_arguments_and_the_address_of_the_node() {
        let args = ["run", "--rm", "-i", "a b"].map(OsString::from);
        let node = "0.14".parse().unwrap();
        let plaintext = docker_command(node, &DockerAccess::Plaintext, &args);
        let words: Vec<_> = plaintext.get_args().collect();
        assert_eq!(
            words,
            ["-H", "tcp://10.254.0.14:2375", "run", "--rm", "-i", "a b"]
        );
        let removed = plaintext.get_envs().filter(|(_, value)| value.is_none());
        assert!(
            removed
                .map(|(name, _)| name)
                .any(|name| name == "DOCKER_HOST")
        );

        let files = Paths::default().docker_client();
        let tls = docker_command(node, &DockerAccess::Certificate(files), &args);
        let words: Vec<_> = tls.get_args().collect();
        assert_eq!(words[0], "--tlsverify");
        assert_eq!(words[2], "/var/lib/arpanet2/docker-client/ca.pem");
        assert_eq!(&words[7..9], ["-H", "tcp://10.254.0.14:2376"]);
    }
}
