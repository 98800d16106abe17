//! Looks ahead in the compose files of a project, because Compose requests one container at a time.
//!
//! Only the requests define the containers. The files decide only whether volumes and paths stay on
//! the entry node, which is the default. They also reveal settings that cannot work.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde_json::{Map, Value};
use yaml_rust2::{Yaml, YamlLoader};

use super::tree::open_in_root;
use crate::docker::{Json, mounts};
use crate::error::Result;

const MAX_FILE_BYTES: u64 = 1 << 20;
/// Settings with which a service can need the node of another one, or which hide its mounts.
const JOINING_KEYS: [&str; 5] = ["extends", "volumes_from", "network_mode", "pid", "ipc"];
/// Sections below `deploy` that only Swarm applies.
const IGNORED_KEYS: [&str; 3] = ["placement", "update_config", "rollback_config"];
/// Settings with which a service expects the entry node.
const HOST_KEYS: [&str; 3] = ["devices", "gpus", "uts"];
/// Texts that make a service expect the entry node, in whichever setting they appear.
const HOST_WORDS: [&str; 3] = ["host-gateway", "arpanet.node", "\"devices\""];

/// A summary of the mounts that the services of a project will request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outline {
    /// Whether a service with a volume can need the entry node. The mounts in `read_beside_volumes`
    /// are not considered here.
    pub(super) ties_volumes: bool,
    /// The sources of writable bind mounts.
    pub(super) written: Vec<PathBuf>,
    /// The sources of the read-only bind mounts of services with volumes.
    pub(super) read_beside_volumes: Vec<PathBuf>,
    /// The files of configs and secrets.
    pub(super) files: Vec<PathBuf>,
    /// See [`ProjectFiles`](crate::model::ProjectFiles).
    pub(super) ignored_settings: BTreeMap<String, BTreeSet<String>>,
    pub(super) shares_port: Option<String>,
}

/// A service, from all files that mention it.
#[derive(Debug, Default)]
struct Service {
    has_volume: bool,
    is_tied: bool,
    has_ports: bool,
    has_fixed_port: bool,
    replicas: usize,
    is_internal: bool,
    read: Vec<PathBuf>,
}

/// Reads the compose files in `names`, with blocking I/O. Returns `None` if one is unreadable.
pub(super) fn read_all(root: &Path, names: &[PathBuf]) -> Option<Vec<String>> {
    let read = |name: &PathBuf| {
        let file = open_in_root(root, name, OFlags::RDONLY | OFlags::NONBLOCK).ok()?;
        let (file, mut text) = (File::from(file), String::new());
        let metadata = file.metadata().ok();
        metadata.filter(|metadata| metadata.is_file() && metadata.len() <= MAX_FILE_BYTES)?;
        (&file).read_to_string(&mut text).ok().map(|_| text)
    };
    names.iter().map(read).collect()
}

impl Outline {
    /// Relative paths in the texts of the compose files start at `directory`.
    pub(super) fn parse(
        texts: &[String],
        directory: &Path,
        is_cluster_network: &dyn Fn(&str) -> bool,
    ) -> Self {
        let load = |text: &String| YamlLoader::load_from_str(text.trim_start_matches('\u{feff}'));
        let documents = Result::<Vec<_>, _>::from_iter(texts.iter().map(load)).unwrap_or_default();
        let documents = Vec::from_iter(documents.iter().flatten().map(to_json));
        let sections = |key| documents.iter().map(move |document| document.field(key));
        let all = |key| sections(key).flat_map(Json::entries);
        let has_include = |document: &Value| !document["include"].is_null();
        let has_bridge =
            all("networks").any(|(name, network)| can_be_bridge(name, network, is_cluster_network));
        let mut outline = Self {
            ties_volumes: documents.is_empty() || documents.iter().any(has_include) || has_bridge,
            ..Self::default()
        };
        let files = all("configs").chain(all("secrets"));
        let files = files.filter_map(|(_, definition)| definition["file"].as_str());
        // A path with a variable cannot be resolved. It is skipped, because such a file can almost
        // always be copied.
        outline.files = files.filter_map(|file| resolve(directory, file)).collect();
        let mut services = BTreeMap::<_, Service>::new();
        for (name, settings) in all("services") {
            let service = services.entry(name).or_default();
            outline.add_mounts(service, settings, directory);
            let deploy = &settings["deploy"];
            let ignored = IGNORED_KEYS
                .into_iter()
                .filter(|key| deploy[key].entries().next().is_some());
            for key in ignored.chain((deploy["mode"] == "global").then_some("mode")) {
                outline
                    .ignored_settings
                    .entry(name.clone())
                    .or_default()
                    .insert(key.to_owned());
            }
            let replicas = deploy["replicas"].as_str().or(settings["scale"].as_str());
            service.replicas = replicas.map_or(service.replicas, |text| {
                without_variables(text, true).parse().unwrap_or(1)
            });
            service.has_fixed_port |= settings["ports"].items().iter().any(has_fixed_number);
            let mut links = settings["links"].items().iter();
            outline.ties_volumes |= links.any(|link| link.text().contains(':'))
                || JOINING_KEYS.iter().any(|key| !settings[key].is_null());
            let text = settings.to_string();
            service.is_tied |= HOST_KEYS.iter().any(|key| !settings[key].is_null())
                || HOST_WORDS.iter().any(|word| text.contains(word))
                || settings["ports"].items().iter().any(can_need_engine);
            service.has_ports |= !settings["ports"].is_null();
            let networks = settings["networks"].to_string();
            service.is_internal |= all("networks").any(|(name, network)| {
                !network["internal"].is_null() && (name == "default" || networks.contains(name))
            });
        }
        let mut sharing = services
            .iter()
            .filter(|(_, service)| service.replicas > 1 && service.has_fixed_port);
        outline.shares_port = sharing.next().map(|(name, _)| (*name).clone());
        for service in services.into_values().filter(|service| service.has_volume) {
            outline.ties_volumes |= service.is_tied || (service.has_ports && service.is_internal);
            outline.read_beside_volumes.extend(service.read);
        }
        outline
    }

    fn add_mounts(&mut self, service: &mut Service, settings: &Value, directory: &Path) {
        for mount in settings["volumes"].items() {
            let short = without_variables(mount.text(), false);
            let (source, is_read_only) = match Vec::from_iter(short.split(':'))[..] {
                [source, _] => (source, false),
                [source, _, options] => (source, options.split(',').any(|flag| flag == "ro")),
                _ => (mount["source"].text(), mount["read_only"] == true),
            };
            let is_path = source.starts_with(['.', '/', '~']) || mount["type"] == "bind";
            service.has_volume |= !is_path && !source.is_empty();
            if (is_path || source.contains('$')) && !mounts::is_on_every_host(source) {
                match resolve(directory, source) {
                    Some(path) if is_read_only => service.read.push(path),
                    path => {
                        service.is_tied = true;
                        self.written.extend(path);
                    }
                }
            }
        }
    }
}

/// Returns `None` for a path that depends on the client's environment.
fn resolve(directory: &Path, path: &str) -> Option<PathBuf> {
    let is_known = !path.starts_with('~') && !path.contains('$');
    is_known.then(|| mounts::clean(&directory.join(path).to_string_lossy()).into())
}

/// Replaces each `${NAME}` by a dollar sign. With `uses_defaults`, a variable that has a default is
/// replaced by that default.
fn without_variables(text: &str, uses_defaults: bool) -> String {
    let mut parts = text.split("${");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for (variable, rest) in parts.map(|part| part.split_once('}').unwrap_or((part, ""))) {
        let default = variable.split_once('-').filter(|_| uses_defaults);
        plain.extend([default.map_or("$", |(_, value)| value), rest]);
    }
    plain
}

/// Whether an entry of `ports` may need the engine to publish it, because the home node does not
/// forward such a port.
fn can_need_engine(port: &Value) -> bool {
    let text = match port {
        Value::Object(_) => ["host_ip", "published", "protocol"]
            .map(|field| port[field].text())
            .join(":"),
        _ => port.text().to_owned(),
    };
    let text = without_variables(&text, true);
    let address = text.rsplitn(3, ':').nth(2).unwrap_or_default();
    text.contains('-') || text.contains("sctp") || !["", "0.0.0.0", "127.0.0.1"].contains(&address)
}

/// Whether an entry of `ports` has one public port, and neither a random one nor a range.
fn has_fixed_number(port: &Value) -> bool {
    let text = without_variables(port.as_str().unwrap_or(port["published"].text()), true);
    let public = text.rsplit(':').nth(usize::from(port.is_string()));
    public.is_some_and(|number| number.parse().is_ok_and(|number: u16| number > 0))
}

fn can_be_bridge(key: &str, network: &Value, is_cluster_network: &dyn Fn(&str) -> bool) -> bool {
    match network["external"] {
        Value::Null | Value::Bool(false) => {
            let mut settings = ["ipam", "driver_opts", "enable_ipv6"].into_iter();
            !["", "bridge", "arpanet"].contains(&network["driver"].text())
                || settings.any(|key| !network[key].is_null())
        }
        _ => !is_cluster_network(network["name"].as_str().unwrap_or(key)),
    }
}

/// Converts YAML to JSON, and applies the merge keys (`<<`).
fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => text.as_str().into(),
        Yaml::Integer(number) => number.to_string().into(),
        Yaml::Boolean(value) => (*value).into(),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::Hash(entries) => {
            let convert = |(key, value)| (to_json(key).text().to_owned(), to_json(value));
            let mut object = Map::from_iter(entries.iter().map(convert));
            let merged = object.remove("<<").unwrap_or_default();
            let sources = merged.items().iter().chain([&merged]);
            for (key, value) in sources.flat_map(Json::entries) {
                object.entry(key).or_insert_with(|| value.clone());
            }
            object.into()
        }
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "\u{feff}x-data: &data\r\n  volumes: [data:/d]\r\nservices:\r\n  db: {<<: *data}\r\n  web: {volumes: [./www:/w]}\r\n";

    fn outline(second: &str) -> Outline {
        let texts = [BASE, second].map(str::to_owned);
        Outline::parse(&texts, Path::new("/srv/shop"), &|name| name == "proxy")
    }

    #[test]
    fn keeps_volumes_on_the_entry_node_only_if_one_of_their_services_can_need_it() {
        for free in [
            "services: {db: {volumes: [/cache, '/etc/localtime:/t', {type: tmpfs, target: /t}]}}",
            "services: {db: {ports: [80, '127.0.0.1:${PORT:-81}:81/udp', {target: 82, published: 82}]}}",
            "services: {web: {extra_hosts: ['h:host-gateway'], links: [db]}}",
            "networks: {proxy: {external: true}, back: {internal: true}}",
        ] {
            assert!(!outline(free).ties_volumes, "{free}");
        }
        for tied in [
            "services: {web: {volumes: ['data:/d:ro']}}",
            "services: {db: {volumes: [{type: bind, source: dump, target: /d}]}}",
            "services: {db: {volumes: ['${DUMP:-./dump}:/d:ro']}}",
            "services: {db: {extra_hosts: {h: host-gateway}}}",
            "services: {db: {ports: ['${BIND}:80:80']}}",
            "services: {db: {ports: [{target: 80, published: 80-90}]}}",
            "services: {web: {network_mode: 'service:db'}}",
            "networks: {other: {external: true}}",
            "include: [other.yaml]",
            "services: [",
        ] {
            assert!(outline(tied).ties_volumes, "{tied}");
        }
    }

    #[test]
    fn finds_replicas_that_must_share_a_port() {
        for (settings, shares_port) in [
            ("deploy: {replicas: 3}, ports: ['8080:80']", true),
            (
                "deploy: {replicas: '${N:-2}'}, ports: ['127.0.0.1:${PORT:-53}:53/udp']",
                true,
            ),
            ("scale: 2, ports: [{target: 80, published: 8080}]", true),
            (
                "scale: 2, ports: [80, '8080-8082:80', '127.0.0.1::80', {target: 80}]",
                false,
            ),
            ("deploy: {replicas: 1}, ports: ['8080:80']", false),
        ] {
            let found = outline(&format!("services: {{web: {{{settings}}}}}")).shares_port;
            assert_eq!(found.as_deref(), shares_port.then_some("web"), "{settings}");
        }
    }

    #[test]
    fn resolves_paths_in_the_directory_of_the_project() {
        let second =
            "services: {db: {volumes: ['./a/../init:/i:z,ro']}}\nsecrets: {key: {file: ../key}}";
        let expected = Outline {
            ties_volumes: false,
            written: vec!["/srv/shop/www".into()],
            read_beside_volumes: vec!["/srv/shop/init".into()],
            files: vec!["/srv/key".into()],
            ..Outline::default()
        };
        assert_eq!(outline(second), expected);
    }
}
