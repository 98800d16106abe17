//! Checks of the weave router and its network.

use arpanet_core::Result;
use arpanet_netlink::{Link, Namespace, TransportProtocol, process_using_port};
use arpanet_node::settings::OverlayKind;
use arpanet_node::state_files::NodeState;
use arpanet_node::{WEAVE_BRIDGE, host};

use super::Finding;
use crate::context::CommandContext;

/// The ports of weave routers.
const WEAVE_PORTS: [(TransportProtocol, &str, u16); 3] = [
    (TransportProtocol::Tcp, "tcp", 6783),
    (TransportProtocol::Udp, "udp", 6783),
    (TransportProtocol::Udp, "udp", 6784),
];

/// Ports of the bridge that belong to the router or to the node.
const OWN_PORTS: [&str; 3] = ["arpanet-weave", "vethwe-bridge", "vethwe-datapath"];

/// Returns no findings if weave is not the overlay network.
pub(super) async fn findings(
    context: &CommandContext,
    is_running: bool,
    is_embedded: bool,
) -> Result<Vec<Finding>> {
    let member = NodeState::read(&context.paths()).unwrap_or_default();
    let overlay = member.map(|member| member.settings.overlay);
    if overlay.unwrap_or(context.config.overlay_kind()) != OverlayKind::Weave {
        return Ok(Vec::new());
    }
    let mut findings = Vec::new();
    // Only the embedding program knows where its router is.
    if !is_embedded {
        findings.push(check_router(context).await);
    }
    for (transport, name, port) in WEAVE_PORTS {
        let process = process_using_port(transport, port);
        findings.push(check_port(name, port, process, is_running));
    }
    let links = Namespace::current()?.netlink()?.links().await?;
    findings.push(check_bridge_ports(&links));
    Ok(findings)
}

/// Checks whether the agent can launch a router.
async fn check_router(context: &CommandContext) -> Finding {
    match host::find_weaver(context.config.weaver.as_deref()) {
        Err(error) => Finding::from_error("weave", &error),
        Ok(Some(program)) if host::find_in_path("iptables").is_none() => Finding::fail(
            "weave",
            format!(
                "{} needs iptables, which is not installed",
                program.display()
            ),
            "install iptables",
        ),
        Ok(Some(program)) => Finding::pass("weave", format!("its router is {}", program.display())),
        Ok(None) => check_image(context).await,
    }
}

async fn check_image(context: &CommandContext) -> Finding {
    let image = context.config.weave_image();
    let engine = context.config.docker_config();
    if !engine.socket.exists() {
        return Finding::fail(
            "weave",
            "the program weaver is not in PATH, and no Docker engine is running for its image",
            "start or install Docker; or install weaver and set its path in config.toml: weaver = \"/PATH\"",
        );
    }
    super::check_image(context, "weave", "its router", image).await
}

fn check_port(
    transport: &str,
    port: u16,
    process: Option<impl std::fmt::Display>,
    is_running: bool,
) -> Finding {
    let port = format!("weave's {transport} port {port}");
    match process {
        None => Finding::pass("weave", format!("{port} is free")),
        Some(process) if is_running => {
            Finding::pass("weave", format!("{port} is in use by {process}"))
        }
        Some(process) => Finding::note(
            "weave",
            format!("{port} is in use by {process}"),
            "if this is an existing weave network, join it with --weave-password; otherwise stop its router",
        ),
    }
}

/// Lists other containers on the bridge of weave. A weave network is a single Ethernet segment, so containers with NET_ADMIN can
/// use the address of a node. A filter on one host could not prevent this on others.
fn check_bridge_ports(links: &[Link]) -> Finding {
    let bridge = links.iter().find(|link| link.name == WEAVE_BRIDGE);
    let ports = links.iter().filter(|link| {
        bridge.is_some_and(|bridge| link.master == Some(bridge.index))
            && !OWN_PORTS.contains(&link.name.as_str())
    });
    let names: Vec<&str> = ports.map(|link| link.name.as_str()).collect();
    if names.is_empty() {
        return Finding::pass("weave", "no other ports are on the bridge of weave");
    }
    Finding::note(
        "weave",
        format!(
            "{} on the bridge of weave: containers with NET_ADMIN can use the address of a node there",
            names.join(", ")
        ),
        "attach containers to networks of the cluster instead (label arpanet.net), or run them without NET_ADMIN and NET_RAW",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_other_ports_of_the_bridge() {
        let Ok(namespace) = Namespace::create() else {
            return;
        };
        let net = namespace.netlink().unwrap();
        net.add_bridge(WEAVE_BRIDGE).await.unwrap();
        for name in ["vethwe-bridge", "vethwepl7"] {
            let end = |name: &str| arpanet_netlink::VethEnd::new(name, &namespace);
            let peer = format!("f{}", &name[4..8]);
            net.add_veth(&end(name), &end(&format!("{peer}{}", name.len())))
                .await
                .unwrap();
            net.set_master(name, Some(WEAVE_BRIDGE)).await.unwrap();
        }
        let finding = check_bridge_ports(&net.links().await.unwrap());
        assert!(finding.ok, "{finding:?}");
        let text = super::super::render(&[finding]);
        assert!(text.starts_with("note weave: vethwepl7 on"), "{text}");
        assert!(check_bridge_ports(&[]).ok);
    }

    #[test]
    fn names_the_process_that_uses_a_port() {
        assert!(check_port("tcp", 6783, None::<&str>, false).ok);
        let text = super::super::render(&[check_port("tcp", 6783, Some("weaver (7)"), false)]);
        assert!(
            text.contains("weaver (7)") && text.contains("hint: "),
            "{text}"
        );
    }
}
