//! Containers that share the network and the processes of the host, for programs that configure its network.

use std::collections::HashMap;
use std::path::PathBuf;

use arpanet_core::runtime::{
    HostContainerRuntime, HostContainerSpec, PullReporter, PullRequest, validate_image_name,
};
use arpanet_core::{ErrorKind, Result};
use arpanet_macros::async_impl;
use bollard::models::{ContainerCreateBody, HostConfig, HostConfigLogConfig};
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::TryStreamExt;

use super::running_pid;
use crate::DockerConfig;
use crate::client::EngineClient;
use crate::error::{backend_error, if_found};
use crate::image;

/// Capabilities for networks, packets, namespaces and kernel modules, but not for disks and devices.
const CAPABILITIES: [&str; 5] = [
    "NET_ADMIN",
    "NET_RAW",
    "SYS_ADMIN",
    "SYS_MODULE",
    "SYS_PTRACE",
];
/// Maximum size of a log file. The engine keeps two of them.
const MAX_LOG_FILE_SIZE: &str = "1m";
/// Number of log lines that are returned as recent output.
const LOG_TAIL_LINES: &str = "20";

/// Runs containers of a [`HostContainerSpec`] on a Docker engine.
#[derive(Debug)]
pub struct DockerHostContainers {
    client: EngineClient,
}

impl DockerHostContainers {
    /// Creates a client without connecting to the engine.
    #[must_use]
    pub fn new(config: &DockerConfig) -> Self {
        Self {
            client: EngineClient::new(config.socket.clone()),
        }
    }

    /// Whether the engine has an image.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the engine does not respond.
    pub async fn has_image(&self, image: &str) -> Result<bool> {
        validate_image_name(image)?;
        Ok(image::find_image_id(&self.client, image).await?.is_some())
    }

    /// Pulls an image if it is missing. Returns whether it was missing.
    ///
    /// # Errors
    /// Errors of [`Runtime::pull`](arpanet_core::Runtime::pull).
    pub async fn pull_image(&self, image: &str) -> Result<bool> {
        validate_image_name(image)?;
        let request = PullRequest::new(image);
        let pulled = image::pull(&self.client, &request, &PullReporter::default()).await?;
        Ok(pulled.is_new)
    }

    async fn run(&self, container: &HostContainerSpec) -> Result<i32> {
        let HostContainerSpec { name, image, .. } = container;
        self.pull_image(image).await?;
        self.client.remove_container(name).await?;
        let body = create_body(container);
        self.client.create_container(name, body).await?;
        self.client.start_container(name).await?;
        if let Some(pid) = running_pid(&self.client.inspect_container(name).await?) {
            return Ok(pid);
        }
        let message = format!("the container {name} of the image {image} exited immediately");
        let output = self.recent_output(name).await.unwrap_or_default();
        let error = backend_error(ErrorKind::Unavailable, message);
        Err(match output.is_empty() {
            true => error,
            false => error.with_source(backend_error(ErrorKind::Unavailable, output)),
        })
    }
}

#[async_impl]
impl HostContainerRuntime for DockerHostContainers {
    async fn start(&self, container: &HostContainerSpec) -> Result<i32> {
        let started = self.run(container).await;
        started.map_err(|error| error.operation("start a container on the host's network"))
    }

    async fn remove(&self, name: &str) -> Result<()> {
        let removed = self.client.remove_container(name).await.map(drop);
        removed.map_err(|error| error.operation("remove a container on the host's network"))
    }

    async fn recent_output(&self, name: &str) -> Result<String> {
        let options = LogsOptionsBuilder::default()
            .stdout(true)
            .stderr(true)
            .tail(LOG_TAIL_LINES)
            .build();
        let logs = self.client.query(async |docker| {
            docker.inspect_container(name, None).await?;
            let frames = docker.logs(name, Some(options));
            frames.map_ok(|frame| frame.to_string()).try_collect().await
        });
        let output: String = if_found(logs.await)
            .map_err(|error| error.operation("read logs"))?
            .unwrap_or_default();
        Ok(output.lines().map(str::trim).collect::<Vec<_>>().join("; "))
    }
}

fn create_body(container: &HostContainerSpec) -> ContainerCreateBody {
    let bind = |directory: &PathBuf| format!("{0}:{0}", directory.display());
    let env = container.env.0.iter();
    let log_options = [("max-size", MAX_LOG_FILE_SIZE), ("max-file", "2")];
    let log_options = log_options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    ContainerCreateBody {
        image: Some(container.image.clone()),
        cmd: Some(container.arguments.clone()),
        env: Some(env.map(|(name, value)| format!("{name}={value}")).collect()),
        working_dir: container
            .workdir
            .as_ref()
            .map(|directory| directory.display().to_string()),
        host_config: Some(HostConfig {
            cap_add: Some(CAPABILITIES.map(str::to_owned).to_vec()),
            // Otherwise the program could not change kernel settings and network links of the host.
            masked_paths: Some(Vec::new()),
            readonly_paths: Some(Vec::new()),
            security_opt: Some(vec![
                "apparmor=unconfined".to_owned(),
                "seccomp=unconfined".to_owned(),
            ]),
            network_mode: Some("host".to_owned()),
            pid_mode: Some("host".to_owned()),
            // An engine with `userns-remap` rejects the namespaces of the host otherwise.
            userns_mode: Some("host".to_owned()),
            binds: Some(container.mounts.iter().map(bind).collect()),
            log_config: Some(HostConfigLogConfig {
                typ: Some("json-file".to_owned()),
                config: Some(HashMap::from(log_options)),
            }),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_namespaces_with_the_host_and_limits_its_logs() {
        let container = HostContainerSpec::new("router", "some/router:1")
            .arguments(["--port".to_owned(), "6783".to_owned()])
            .env("SECRET", "Pears")
            .mount("/var/lib/router")
            .workdir("/var/lib/router");
        assert!(!format!("{container:?}").contains("Pears"));
        let body = create_body(&container);
        let host = body.host_config.unwrap();
        assert!(host.cap_add.unwrap().contains(&"NET_ADMIN".to_owned()));
        assert_eq!(host.privileged, None);
        assert_eq!(
            (host.network_mode.as_deref(), host.pid_mode.as_deref()),
            (Some("host"), Some("host"))
        );
        assert_eq!(host.binds.unwrap(), ["/var/lib/router:/var/lib/router"]);
        assert_eq!(host.log_config.unwrap().config.unwrap()["max-size"], "1m");
        assert_eq!(host.restart_policy, None);
        assert_eq!(body.cmd.unwrap(), ["--port", "6783"]);
        assert_eq!(body.env.unwrap(), ["SECRET=Pears"]);
    }
}
