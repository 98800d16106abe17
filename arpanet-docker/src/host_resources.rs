//! Converts mounts, published ports and limits for the engine, and explains its errors about them. Without I/O.

use arpanet_core::runtime::{ContainerSpec, PublishedPort};
use arpanet_core::{ContainerName, Error, ErrorKind, Result};
use bollard::models::{HostConfig, Mount, MountType, PortBinding, PortMap, SystemInfo};

use crate::error::backend_error;

/// Parts of the messages with which engines report a port of another container or process.
const PORT_IN_USE_MESSAGES: [&str; 2] = ["port is already allocated", "address already in use"];

/// Adds the mounts, ports and limits of a container to other settings for the engine.
pub(crate) fn host_config(spec: &ContainerSpec, others: HostConfig) -> HostConfig {
    // With `Binds`, the engine would create a missing path, and hide a mistyped one.
    let mounts = spec.mounts.iter().map(|mount| Mount {
        typ: Some(match mount.is_volume() {
            true => MountType::VOLUME,
            false => MountType::BIND,
        }),
        source: Some(mount.source().to_owned()),
        target: Some(mount.target().to_owned()),
        read_only: Some(mount.is_read_only()),
        ..Mount::default()
    });
    let mut ports = PortMap::new();
    for port in &spec.ports {
        let bindings = ports.entry(exposed_port(port)).or_default();
        bindings.get_or_insert_default().push(PortBinding {
            host_ip: port.host_ip().map(|ip| ip.to_string()),
            host_port: Some(port.host_port().to_string()),
        });
    }
    // The engine doubles the limit for memory and swap together.
    let memory = spec.memory_bytes.map(|bytes| bytes.min(u64::MAX / 4));
    HostConfig {
        mounts: (!spec.mounts.is_empty()).then(|| mounts.collect()),
        port_bindings: (!ports.is_empty()).then_some(ports),
        memory: memory.map(u64::cast_signed),
        nano_cpus: spec.millicpus.map(|milli| i64::from(milli) * 1_000_000),
        ..others
    }
}

fn exposed_port(port: &PublishedPort) -> String {
    let protocol = if port.is_udp() { "udp" } else { "tcp" };
    format!("{}/{protocol}", port.container_port())
}

/// Fails if the engine would discard a memory limit, which it reports only as a warning.
pub(crate) fn check_memory_controller(info: &SystemInfo) -> Result<()> {
    if info.memory_limit != Some(false) {
        return Ok(());
    }
    let message = "the kernel of the container's host cannot limit memory";
    Err(backend_error(ErrorKind::Unsupported, message).with_hint(
        "enable the memory controller of control groups; on a Raspberry Pi, boot with cgroup_enable=memory",
    ))
}

/// Replaces the engine's error about a missing path of a mount.
pub(crate) fn explain_create_error(error: Error) -> Error {
    let text = error.to_string();
    let Some((_, path)) = text.split_once("bind source path does not exist: ") else {
        return error;
    };
    let message = format!("{path} does not exist on the host of the container");
    backend_error(ErrorKind::InvalidInput, message)
        .with_hint("create it there, or mount a volume, as in data:/target")
}

/// Explains the engine's error about a port that is in use.
pub(crate) fn explain_start_error(name: &ContainerName, error: Error) -> Error {
    let text = error.to_string();
    if !PORT_IN_USE_MESSAGES.iter().any(|part| text.contains(part)) {
        return error;
    }
    let message = format!("{name} cannot be started: a port that it publishes is in use");
    backend_error(ErrorKind::Conflict, message)
        .with_source(error)
        .with_hint("publish another port, or stop the container or process that has this one")
}
