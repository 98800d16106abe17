//! Adds DNS settings to requests that create a container.

use std::net::Ipv4Addr;

use serde_json::{Map, Value, json};

use super::ContainerDns;
use crate::image::ImageDefaults;

/// Labels that request an address of the overlay.
const ADDRESS_LABELS: &[&str] = &["arpanet.net", "arpanet.ip", "arpanet.plugin"];

/// The environment variable that requests an address in Weave.
const WEAVE_VARIABLE_PREFIX: &str = "WEAVE_CIDR=";

/// The JSON body of a request that creates a container.
pub(super) type CreateRequest = Map<String, Value>;

pub(super) fn parse(body: &[u8]) -> Option<CreateRequest> {
    arpanet_util::go_json::parse(body).ok()
}

/// Returns the user-defined network that the container will join.
pub(super) fn custom_network(body: &CreateRequest) -> Option<&str> {
    let host_config = get_field(body, "HostConfig").and_then(Value::as_object)?;
    let name = get_field(host_config, "NetworkMode").and_then(Value::as_str)?;
    let is_own = matches!(name, "" | "default" | "bridge" | "host" | "none");
    (!is_own && !name.starts_with("container:")).then_some(name)
}

/// Returns the image that has to be inspected, if the container requests an address of the overlay. Settings of the image
/// itself do not count; see [`ImageDefaults`].
pub(super) fn image_to_inspect(body: &CreateRequest) -> Option<&str> {
    let image = get_field(body, "Image").and_then(Value::as_str);
    image.filter(|_| requests_overlay_address(body, &ImageDefaults::default()))
}

/// Adds DNS settings to the request. Returns `None` if it does not change.
pub(super) fn with_dns(
    mut body: CreateRequest,
    image: &ImageDefaults,
    dns: &ContainerDns,
) -> Option<Vec<u8>> {
    let mut host_config = match get_field(&body, "HostConfig") {
        None | Some(Value::Null) => Map::new(),
        Some(Value::Object(host_config)) => host_config.clone(),
        Some(_) => return None,
    };
    let is_on_overlay = requests_overlay_address(&body, image);
    let servers = reachable_servers(&body, &host_config, is_on_overlay, dns);
    if servers.is_empty() || !is_empty_list(get_field(&host_config, "Dns")) {
        return None;
    }
    set_field(&mut host_config, "Dns", json!(servers));
    // A search domain would hide links and the names of Docker's own networks.
    let adds_search = is_on_overlay && custom_network(&body).is_none();
    if adds_search
        && is_empty_list(get_field(&host_config, "DnsSearch"))
        && !dns.search_domains.is_empty()
    {
        set_field(&mut host_config, "DnsSearch", json!(dns.search_domains));
    }
    set_field(&mut body, "HostConfig", Value::Object(host_config));
    serde_json::to_vec(&body).ok()
}

/// Whether an exec request is detached, so that its connection is not upgraded.
pub(super) fn is_detached_exec(body: &[u8]) -> bool {
    parse(body)
        .is_some_and(|body| get_field(&body, "Detach").and_then(Value::as_bool) == Some(true))
}

/// Returns the name servers that the container can reach.
fn reachable_servers<'a>(
    body: &Map<String, Value>,
    host_config: &Map<String, Value>,
    is_on_overlay: bool,
    dns: &'a ContainerDns,
) -> &'a [Ipv4Addr] {
    let network = get_field(host_config, "NetworkMode")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let shares_namespace = network == "host" || network.starts_with("container:");
    let is_disabled = get_field(body, "NetworkDisabled").and_then(Value::as_bool) == Some(true);
    if shares_namespace || is_disabled {
        return &[];
    }
    match (is_on_overlay, network) {
        (true, _) => &dns.overlay_servers,
        (false, "none") => &[],
        (false, _) => &dns.bridge_servers,
    }
}

fn requests_overlay_address(body: &Map<String, Value>, image: &ImageDefaults) -> bool {
    let labels = get_field(body, "Labels").and_then(Value::as_object);
    let mut labels = labels.into_iter().flatten();
    let by_label = labels.any(|(name, value)| {
        ADDRESS_LABELS.contains(&name.as_str())
            && !image.sets_label(name, value.as_str().unwrap_or_default())
    });
    let environment = get_field(body, "Env").and_then(Value::as_array);
    let variables = environment.into_iter().flatten().filter_map(Value::as_str);
    let mut values = variables.filter_map(|variable| variable.strip_prefix(WEAVE_VARIABLE_PREFIX));
    by_label || values.any(|value| value != "none" && !image.sets_weave_cidr(value))
}

fn is_empty_list(list: Option<&Value>) -> bool {
    match list {
        None | Some(Value::Null) => true,
        Some(Value::Array(list)) => list.is_empty(),
        Some(_) => false,
    }
}

/// Returns a field. The engine ignores the case of field names, too.
fn get_field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(&find_key(object, name))
}

fn set_field(object: &mut Map<String, Value>, name: &str, value: Value) {
    object.insert(find_key(object, name), value);
}

fn find_key(object: &Map<String, Value>, name: &str) -> String {
    let found = object.keys().find(|key| key.eq_ignore_ascii_case(name));
    found.map_or(name, String::as_str).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTER: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
    const BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

    fn dns_for(body: &Value) -> Option<Value> {
        dns_with_image(body, &ImageDefaults::default())
    }

    fn dns_with_image(body: &Value, image: &ImageDefaults) -> Option<Value> {
        let dns = ContainerDns::default()
            .overlay_servers([ROUTER])
            .bridge_servers([BRIDGE])
            .search_domains(["service.consul".to_owned()]);
        let body = parse(&serde_json::to_vec(body).unwrap())?;
        let changed = with_dns(body, image, &dns)?;
        let mut changed: Value = serde_json::from_slice(&changed).unwrap();
        let host_config = changed["HostConfig"].as_object_mut().unwrap();
        let dns = host_config.remove("Dns").unwrap();
        let search = (dns == json!([ROUTER])).then(|| json!(["service.consul"]));
        assert_eq!(host_config.remove("DnsSearch"), search);
        Some(dns)
    }

    #[test]
    fn uses_the_router_on_the_overlay_and_the_bridge_elsewhere() {
        let plain = [
            json!({"Image": "a"}),
            json!({"HostConfig": null, "Env": ["WEAVE_CIDR=none"]}),
            json!({"HostConfig": {"Dns": [], "NetworkMode": "default"}, "Labels": {"arpanet": "x"}}),
            json!({"HostConfig": {"Dns": null, "NetworkMode": "mine"}}),
        ];
        for body in plain {
            assert_eq!(dns_for(&body), Some(json!([BRIDGE])), "{body}");
        }
        let is_on_overlay = [
            json!({"Labels": {"arpanet.net": "10.1.0.0/16"}}),
            json!({"Labels": {"arpanet.ip": "10.1.0.5/16"}, "HostConfig": {"NetworkMode": "none"}}),
            json!({"Env": ["WEAVE_CIDR=10.1.0.5/16"]}),
        ];
        for body in is_on_overlay {
            assert_eq!(dns_for(&body), Some(json!([ROUTER])), "{body}");
        }
    }

    #[test]
    fn ignores_address_settings_of_the_image() {
        let label = ("arpanet.net".to_owned(), "shop".to_owned());
        let image = ImageDefaults::new([label], ["WEAVE_CIDR=10.1.0.5/16".to_owned()]);
        for (body, server) in [
            (json!({"Labels": {"arpanet.net": "shop"}}), BRIDGE),
            (json!({"Labels": {"arpanet.net": "shop "}}), ROUTER),
            (json!({"Env": ["WEAVE_CIDR=10.1.0.5/16"]}), BRIDGE),
            (json!({"Env": ["WEAVE_CIDR=10.1.0.6/16"]}), ROUTER),
        ] {
            assert_eq!(
                dns_with_image(&body, &image),
                Some(json!([server])),
                "{body}"
            );
        }
    }

    #[test]
    fn keeps_custom_and_disabled_dns() {
        for body in [
            json!({"HostConfig": {"Dns": ["8.8.8.8"]}}),
            json!({"hostconfig": {"dns": ["8.8.8.8"]}}),
            json!({"HostConfig": {"NetworkMode": "host"}}),
            json!({"HostConfig": {"NetworkMode": "none"}}),
            json!({"HostConfig": {"NetworkMode": "container:abc"}, "Labels": {"arpanet.net": "shop"}}),
            json!({"NetworkDisabled": true}),
            json!({"HostConfig": "x"}),
            json!([1, 2]),
        ] {
            assert_eq!(dns_for(&body), None, "{body}");
        }
        assert_eq!(parse(b"{\"Image\": "), None);
        assert_eq!(
            with_dns(
                CreateRequest::new(),
                &ImageDefaults::default(),
                &ContainerDns::default()
            ),
            None
        );
    }

    #[test]
    fn changes_only_the_dns_fields() {
        let body = json!({
            "Image": "a", "Memory": 9_007_199_254_740_993_i64, "Unknown": {"deep": [1.5, "\u{1F600}"]},
            "hostConfig": {"Binds": ["/a:/b"], "dnssearch": ["own.example"]},
        });
        let dns = ContainerDns::default()
            .bridge_servers([BRIDGE])
            .search_domains(["service.consul".to_owned()]);
        let changed = with_dns(
            parse(&serde_json::to_vec(&body).unwrap()).unwrap(),
            &ImageDefaults::default(),
            &dns,
        )
        .unwrap();
        let mut expected = body;
        expected["hostConfig"]["Dns"] = json!(["172.17.0.1"]);
        assert_eq!(serde_json::from_slice::<Value>(&changed).unwrap(), expected);
    }
}
