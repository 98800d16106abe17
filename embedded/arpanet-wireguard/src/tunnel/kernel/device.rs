//! The kernel's WireGuard device: created, or adopted from a previous process.

use std::time::SystemTime;

use arpanet_core::{ErrorKind, Result};
use arpanet_netlink::{
    DeviceChange, Namespace, Netlink, WireGuard, WireGuardDevice, WireGuardPrivateKey,
};

use super::KernelTunnelConfig;
use super::peer_table::can_adopt;
use crate::tunnel::PrivateKey;

/// The kernel's name for this type of link.
const LINK_KIND: &str = "wireguard";

/// Whether the kernel supports WireGuard. Tries to create a device in a temporary namespace, which also loads the module.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`] if namespaces are not permitted.
pub async fn kernel_has_wireguard() -> Result<bool> {
    let temporary = Namespace::create()?.netlink()?;
    match temporary.add_wireguard("wg0", temporary.namespace()).await {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a link is a WireGuard device of the kernel.
pub(crate) async fn is_kernel_device(namespace: &Namespace, name: &str) -> Result<bool> {
    let link = namespace.netlink()?.link(name).await?;
    Ok(link.is_some_and(|link| link.kind.as_deref() == Some(LINK_KIND)))
}

/// Deletes a link if it is a WireGuard device of the kernel.
pub(crate) async fn remove_kernel_device(namespace: &Namespace, name: &str) -> Result<()> {
    match is_kernel_device(namespace, name).await? {
        true => namespace.netlink()?.delete_link(name).await,
        false => Ok(()),
    }
}

/// Creates or adopts the device, and sets its MTU, port and mark.
pub(super) async fn create_or_adopt(
    config: &KernelTunnelConfig,
) -> Result<(WireGuard, WireGuardDevice)> {
    let (name, namespace) = (config.device.as_str(), config.namespace.netlink()?);
    let wireguard = match adopt_existing(config, &namespace).await? {
        Some(wireguard) => wireguard,
        None => create(config, &namespace).await?,
    };
    namespace.set_mtu(name, config.mtu.into()).await?;
    let socket_settings = DeviceChange::new()
        .listen_port(config.port)
        .fwmark(config.fwmark);
    wireguard
        .change(name, &socket_settings)
        .map_err(|error| explain_port_conflict(error, config.port))?;
    namespace
        .set_link_up(name, true)
        .await
        .map_err(|error| explain_port_conflict(error, config.port))?;
    // The alias comes last: it marks the device as complete.
    namespace.set_alias(name, &config.owner).await?;
    let device = wireguard.device(name)?;
    Ok((wireguard, device))
}

/// Returns the device of a previous process, if it can be adopted.
async fn adopt_existing(
    config: &KernelTunnelConfig,
    namespace: &Netlink,
) -> Result<Option<WireGuard>> {
    let link = namespace.link(&config.device).await?;
    let Some(link) = link.filter(|link| link.kind.as_deref() == Some(LINK_KIND)) else {
        return Ok(None);
    };
    let wireguard = config.namespace.wireguard()?;
    let device = wireguard.device(&config.device)?;
    let alias = link.alias.as_deref();
    let is_adopted = can_adopt(&device, alias, &config.owner, SystemTime::now());
    Ok(is_adopted.then_some(wireguard))
}

/// Creates a device with a new key. Replaces any link with the same name.
async fn create(config: &KernelTunnelConfig, namespace: &Netlink) -> Result<WireGuard> {
    namespace.delete_link(&config.device).await?;
    let host = config.host.netlink()?;
    host.add_wireguard(&config.device, &config.namespace)
        .await?;
    let wireguard = config.namespace.wireguard()?;
    let key = PrivateKey::generate()?;
    let key = WireGuardPrivateKey::from_bytes(&key.to_bytes());
    wireguard.change(&config.device, &DeviceChange::new().private_key(key))?;
    Ok(wireguard)
}

fn explain_port_conflict(error: arpanet_core::Error, port: u16) -> arpanet_core::Error {
    match error.kind() {
        ErrorKind::Conflict => error
            .context(format!("UDP port {port} is in use"))
            .with_hint("end the process that uses it, set another tunnel_port in the configuration, or use WireGuard in userspace: --tunnel user"),
        _ => error,
    }
}
