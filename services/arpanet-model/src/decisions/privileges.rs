//! Warns about mounts and addresses that give a container more rights than they seem to.

use std::path::Path;

use arpanet_core::runtime::NetRequest;
use arpanet_core::{NodeAddr, label};

use super::request::ContainerRequest;
use super::survey::Survey;
use crate::docker::{Mount, labels};
use crate::model::{Access, policy};

/// Returns a clause about a new container that requests an address outside of the isolated networks.
pub(super) fn warn_about_address(request: &ContainerRequest) -> Option<String> {
    let own = request.labels();
    let variable = (request.settings.weave_cidr()).filter(|_| !own.has_revision());
    let config = label::parse(&own.select(&[label::IP, label::PLUGIN]), variable);
    let is_privileged =
        |net: &&NetRequest| matches!(net, NetRequest::Addr(address) if address.net().is_none());
    let cause = match config.nets.iter().find(is_privileged) {
        Some(address) => format!("the address {address}"),
        None => config
            .plugin
            .map(|_| format!("the label {}", label::PLUGIN))?,
    };
    Some(format!(
        "is root on all hosts, because {cause} lets it reach their Docker APIs"
    ))
}

/// Returns a clause about a new container on a node. Only the first replica of a service gets one.
pub(super) fn warn_about_mounts(survey: &Survey, node: NodeAddr) -> Option<String> {
    let (own, mounts) = (survey.request.labels(), &survey.request.mounts);
    let info = survey
        .nodes
        .info(node)
        .filter(|_| own.parse::<u32>(labels::NUMBER).unwrap_or(1) == 1)?;
    let with_content = |path: &Path| {
        let is_parent = |mount: &&Mount| {
            let source = Path::new(&mount.source);
            let resolved = source
                .strip_prefix("/var/run")
                .map(|rest| Path::new("/run").join(rest));
            mount.is_bind()
                && source != path
                && path.starts_with(resolved.as_deref().unwrap_or(source))
        };
        mounts.iter().find(is_parent).map(|mount| &mount.source)
    };
    let with_socket =
        with_content(&info.socket).map(|source| (source, "the socket of the cluster endpoint"));
    let with_keys = || Some((with_content(info.files.as_ref()?)?, "the keys of its node"));
    if let Some((source, content)) = with_socket.or_else(with_keys) {
        return Some(format!(
            "mounts {source}, which contains {content}; that makes it root on all hosts, also with :ro"
        ));
    }
    let socket = mounts.iter().find(|mount| mount.is_docker_socket())?;
    if !own.setting(label::SOCKET).is_empty()
        || policy::socket_access(own) != Ok(Some(Access::Container))
    {
        return None;
    }
    let is_meant = |name: &&String| {
        let name = name.to_lowercase();
        name.contains("arpanet") && name.contains("soc")
    };
    let cause = match own.0.as_object().and_then(|all| all.keys().find(is_meant)) {
        Some(name) if name == label::SOCKET => "an empty label".to_owned(),
        Some(name) => format!("the unknown label {name:?}"),
        None if !socket.is_writable => ":ro".to_owned(),
        None => return None,
    };
    Some(format!(
        "is root on all hosts, because {cause} does not limit the Docker socket; the label {}=read-only does",
        label::SOCKET
    ))
}
