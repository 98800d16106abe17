//! Lets a container with `ports:` and the label `arpanet.ingress` run more than once on a node.

use std::collections::BTreeMap;

use arpanet_core::ingress::{IngressPort, PublicPort};
use arpanet_core::label;
use serde_json::{Value, json};

use crate::error::{ApiError, ApiResult};
use crate::json::Json;

fn parse(labels: &Value) -> (Vec<IngressPort>, Vec<String>) {
    let text = labels[label::INGRESS].as_str();
    let only = text.map(|text| (label::INGRESS.to_owned(), text.to_owned()));
    let config = label::parse(&BTreeMap::from_iter(only), None);
    (config.ingress, config.problems)
}

/// Removes the published ports that ingress serves from the request for a container. The engine would reserve them.
///
/// # Errors
/// 400 for an invalid label.
pub(super) fn remove_bindings(body: &mut Value) -> ApiResult<()> {
    let (ports, problems) = parse(body.field("Labels"));
    if let Some(problem) = problems.into_iter().next() {
        return Err(ApiError::invalid(problem));
    }
    if ports.is_empty() || !body.field("HostConfig").field("PortBindings").is_object() {
        return Ok(());
    }
    let all = body.field_mut("HostConfig").field_mut("PortBindings");
    all.object_mut().retain(|container_port, bindings| {
        let protocol = container_port.split_once('/').map_or("tcp", |(_, it)| it);
        let mut remaining = bindings.take().into_items();
        remaining.retain(|binding| {
            let public = format!("{}/{protocol}", binding.field("HostPort").text());
            let public = public.parse::<PublicPort>().ok();
            // A binding at one address would become public.
            let is_everywhere = ["", "0.0.0.0", "::"].contains(&binding.field("HostIp").text());
            !(is_everywhere && ports.iter().any(|port| Some(port.public()) == public))
        });
        *bindings = remaining.into();
        !bindings.items().is_empty()
    });
    Ok(())
}

/// Adds the public ports to a listed container that runs, for `docker ps`.
pub(super) fn show_ports(container: &mut Value) {
    let (ports, _) = parse(&container["Labels"]);
    if ports.is_empty() || container["State"] != "running" {
        return;
    }
    let mut listed = container.field_mut("Ports").take().into_items();
    for port in ports {
        let (public, private) = (port.public(), port.container_port());
        let protocol = if public.is_udp() { "udp" } else { "tcp" };
        listed.retain(|it| {
            it["PrivatePort"] != private || it["Type"] != protocol || !it["PublicPort"].is_null()
        });
        listed.push(json!({"IP": "0.0.0.0", "PrivatePort": private, "PublicPort": public.number(), "Type": protocol}));
    }
    container["Ports"] = listed.into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_the_bindings_of_ingress() {
        let local = json!({"HostIp": "127.0.0.1", "HostPort": "8080"});
        let mut body = json!({
            "Labels": {label::INGRESS: "8080:80,53/udp"},
            "HostConfig": {"PortBindings": {
                "80/tcp": [{"HostPort": "8080"}, local],
                "53/udp": [{"HostIp": "", "HostPort": "53"}],
                "53/tcp": [{"HostPort": "53"}],
            }},
        });
        remove_bindings(&mut body).unwrap();
        let expected = json!({"80/tcp": [local], "53/tcp": [{"HostPort": "53"}]});
        assert_eq!(body["HostConfig"]["PortBindings"], expected);
        assert!(remove_bindings(&mut json!({"Labels": {label::INGRESS: "http"}})).is_err());
    }
}
