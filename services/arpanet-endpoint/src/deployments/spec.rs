//! Turns the spec of a service into the requests for its containers, without I/O.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use arpanet_core::conventions::PROXY_SERVICE;
use arpanet_core::deployment::{FileSpec, ServiceSpec};
use arpanet_core::network::Confinement;
use arpanet_core::runtime::{Mount, NetRequest, Probe, PublishedPort, RestartPolicy};
use arpanet_core::{Error, ErrorKind, Result, label};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::invalid;
use crate::decisions::request::ContainerRequest;
use crate::docker::{Binding, ContainerNameBuf, Endpoints, Json, PENDING_SUFFIX, Settings, labels};
use crate::files::uploads::Upload;
use crate::model::calendar::Calendar;
use crate::model::job::{self, Job};
use crate::model::{ServiceId, policy};
use crate::services::revisions::Template;
use crate::transport::Parameters;

/// The labels that only arpanet2 and Compose write, by the starts of their names.
const RESERVED_LABELS: [&str; 7] = [
    labels::JOB,
    labels::DISK_LIMIT,
    labels::TIMEOUT,
    labels::COMPOSE_PREFIX,
    label::PLACEMENT,
    label::REVISION,
    labels::SPEC,
];

type LabelMap = BTreeMap<String, String>;

/// A valid spec.
#[derive(Debug)]
pub(super) struct ValidSpec {
    pub(super) spec: ServiceSpec,
    pub(super) project: String,
    pub(super) name: String,
    /// The spec's files as a tar archive. Empty without files.
    archive: Vec<u8>,
    /// The network of the router to which the service is open.
    pub(super) router_network: Option<String>,
}

impl ValidSpec {
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for the first invalid setting or label.
    pub(super) fn new(mut spec: ServiceSpec) -> Result<Self> {
        spec.validate()?;
        spec.container.labels.remove(ServiceSpec::WITHHELD_LABEL);
        let lower = spec.name.to_lowercase();
        let (project, name) = ServiceSpec::split_name(&lower)?;
        let archive = pack(&spec.files).map_err(|error| {
            Error::new(ErrorKind::InvalidInput, format!("invalid file: {error}"))
        })?;
        let valid = Self {
            project: project.to_owned(),
            name: name.to_owned(),
            archive,
            spec,
            router_network: None,
        };
        let given = &valid.spec.container.labels;
        let is_reserved = |name: &&String| RESERVED_LABELS.iter().any(|own| name.starts_with(own));
        if let Some(name) = given.keys().find(is_reserved) {
            let message = format!("the label {} is reserved", Error::sanitize(name));
            return Err(invalid(message, "remove it"));
        }
        valid.check_reserved_names()?;
        valid.check_settings()?;
        let mut all = valid.serving_labels();
        // This value and the URLs refer to labels that only the placement adds.
        all.retain(|name, value| name != label::INGRESS || value != label::ALL_PUBLISHED_PORTS);
        all.insert(label::PLACEMENT.to_owned(), String::new());
        if let Some(problem) = label::parse(&all, None).problems.into_iter().next() {
            let hint = "correct this label, or the field of the spec with the same name";
            return Err(invalid(problem, hint));
        }
        for (name, job) in &valid.spec.jobs {
            // In the label, a word of the command would complete a short schedule.
            Calendar::parse(&job.schedule)
                .map_err(|error| error.context(format!("the job {name}")))?;
        }
        Job::all(valid.replica("").labels())?;
        ContainerRequest::new("", valid.replica(""), Parameters::default())?;
        Ok(valid)
    }

    /// Fails if nodes would mistake a replica for a keeper or the cluster's proxy, or a volume for the request of another one.
    fn check_reserved_names(&self) -> Result<()> {
        let mut mounts = self.spec.container.mounts.iter();
        let is_proxy = self.spec.container.labels.contains_key(label::PROXY);
        let (proxy_project, _) = ServiceSpec::split_name(PROXY_SERVICE)?;
        let message = if self.prefix().starts_with(labels::KEEPER_PREFIX)
            || (self.prefix().starts_with(&format!("{proxy_project}-")) && !is_proxy)
        {
            format!("the name {} is reserved", self.spec.name)
        } else if mounts.any(|mount| mount.is_volume() && mount.source().ends_with(PENDING_SUFFIX))
        {
            format!("the suffix {PENDING_SUFFIX} of a volume is reserved")
        } else {
            return Ok(());
        };
        Err(invalid(message, "choose another name"))
    }

    /// Explains the mistakes whose errors would name a label that the caller has not written.
    fn check_settings(&self) -> Result<()> {
        let (spec, container) = (&self.spec, &self.spec.container);
        let check = container.checks.first();
        let probe = check.map(|check| with_port(&check.probe, spec));
        if let Some(probe @ (Probe::Http { port: None, .. } | Probe::Tcp { port: None })) = probe {
            let message = format!("the check {probe} of {} has no port", spec.name);
            let hint = "add it, as in http:8080/health or tcp:5432";
            return Err(invalid(message, hint));
        }
        if let Some(time) = spec.ready_timeout
            && label::parse_duration(&duration_text(time)).is_err()
        {
            let message = format!("{} cannot have a ready_timeout of {time:?}", spec.name);
            return Err(invalid(message, "it ranges from 100 ms to one hour"));
        }
        Ok(())
    }

    pub(super) fn service(&self) -> ServiceId {
        ServiceId::in_project(&self.project, &self.name)
    }

    /// Returns the start of the name of each container.
    pub(super) fn prefix(&self) -> String {
        format!("{}-{}-", self.project, self.name)
    }

    pub(super) fn image(&self) -> &str {
        self.spec.container.image.as_deref().unwrap_or_default()
    }

    /// Returns the name of the project's network, unless the spec names its networks. The name is that of Compose.
    fn default_network(&self) -> Option<String> {
        (self.named_networks().is_empty()).then(|| default_network(&self.project))
    }

    pub(super) fn named_networks(&self) -> Vec<String> {
        let all = self.spec.container.nets.iter();
        let named = all.filter(|net| matches!(net, NetRequest::Named(_)));
        named.map(NetRequest::to_string).collect()
    }

    /// Returns the name of a volume in the cluster. Two projects with a volume `data` must not share their files.
    pub(super) fn volume_name(&self, mount: &Mount) -> String {
        let prefix = format!("{}_", self.project);
        let name = mount.source();
        format!("{prefix}{}", name.strip_prefix(&prefix).unwrap_or(name))
    }

    /// Identifies everything for whose change a replica is replaced.
    pub(super) fn revision(&self, image_id: &str) -> String {
        let mut hash = Sha256::new();
        hash.update(json!([image_id, self.replica("")]).to_string());
        hash.update(&self.archive);
        hex::encode(&hash.finalize()[..16])
    }

    /// Returns the template of the revision with this image.
    pub(super) fn template(&self, image_id: &str) -> Template {
        // The number of replicas is no part of a revision.
        let mut spec = self.spec.clone().replicas(0);
        Template {
            settings: self.replica(&self.revision(image_id)),
            version: None,
            uploads: self.uploads(),
            source_name: ContainerNameBuf::default(),
            has_hook: false,
            hooks: Vec::new(),
            files: None,
            registries: std::mem::take(&mut spec.registries),
            spec: Some(spec),
        }
    }

    pub(super) fn uploads(&self) -> Vec<Upload> {
        Vec::from_iter((!self.archive.is_empty()).then(|| Upload::at_root(&self.archive)))
    }

    /// Returns the settings of a replica, with 0 as its number.
    pub(super) fn replica(&self, revision: &str) -> Settings {
        let container = &self.spec.container;
        let aliases = container.aliases.iter().map(|alias| alias.as_str());
        let aliases = Vec::from_iter([self.name.as_str()].into_iter().chain(aliases));
        let all = self.serving_labels();
        let mut settings = self.common(&container.command, all, &aliases, revision);
        self.open_to_router(&mut settings);
        settings.set_label(labels::NUMBER, 0);
        settings.set_label(labels::ONE_OFF, "False");
        // With `always`, a stopped predecessor would return with its engine.
        let restart = match container.restart {
            RestartPolicy::OnFailure => "on-failure",
            _ => "unless-stopped",
        };
        settings.json["HostConfig"]["RestartPolicy"] = json!({"Name": restart});
        let protocol = |port: &PublishedPort| if port.is_udp() { "udp" } else { "tcp" };
        let bindings = Vec::from_iter(container.ports.iter().map(|port| Binding {
            port: format!("{}/{}", port.container_port(), protocol(port)),
            host_ip: port.host_ip().map(|ip| ip.to_string()).unwrap_or_default(),
            host_port: port.host_port().to_string(),
        }));
        let exposed = bindings
            .iter()
            .map(|binding| (binding.port.as_str(), json!({})));
        settings.json["ExposedPorts"] = Value::from_iter(exposed);
        settings.replace_bindings(&bindings);
        settings
    }

    /// Adds the network of its router. A replica has only one name there, which no spec of another project can have.
    fn open_to_router(&self, settings: &mut Settings) {
        let Some(network) = &self.router_network else {
            return;
        };
        let domain = ServiceSpec::PROJECT_DOMAIN;
        let name = format!("{}.{}.{domain}", self.name, self.project);
        let mut endpoints = settings.endpoints();
        let endpoint =
            (endpoints.entry(network.clone())).or_insert_with(|| self.endpoint(&[], true));
        if let Some(aliases) = endpoint["Aliases"].as_array_mut() {
            aliases.push(name.into());
        }
        settings.set_endpoints(endpoints);
    }

    /// Returns the settings of a container in one of its networks.
    fn endpoint(&self, aliases: &[&str], is_inbound_only: bool) -> Value {
        let egress = self.spec.untrusted.then(|| self.spec.egress.clone());
        let mut endpoint = json!({"Aliases": aliases});
        let confinement = Confinement::new(egress, is_inbound_only);
        if confinement != Confinement::default() {
            endpoint["DriverOpts"] =
                json!({Confinement::DRIVER_OPTION: json!(confinement).to_string()});
        }
        endpoint
    }

    /// Returns the settings of a command that runs once. It has nothing by which it could get traffic, or start again.
    pub(super) fn command(&self, command: &[String]) -> Settings {
        let mut all = self.serving_labels();
        all.retain(|name, _| {
            let is_for_replicas = [
                label::FAILOVER,
                label::URL,
                label::PROTOCOL,
                label::STICKY,
                label::CADDY,
            ]
            .contains(&label::split_port(name).0);
            name == label::NET || !(label::is_parsed(name) || is_for_replicas)
        });
        let mut settings = self.common(command, all, &[], "command");
        settings.set_label(labels::ONE_OFF, "True");
        settings
    }

    fn common(
        &self,
        command: &[String],
        all: LabelMap,
        aliases: &[&str],
        revision: &str,
    ) -> Settings {
        let container = &self.spec.effective_container();
        let variables = container.env.0.iter();
        let variables = Vec::from_iter(variables.map(|(name, value)| format!("{name}={value}")));
        let stop_timeout = container
            .stop_grace
            .map(|time| time.as_millis().div_ceil(1000));
        // The engine doubles the limit for memory and swap together.
        let memory = container.memory_bytes.unwrap_or_default().min(u64::MAX / 4);
        let mut json = json!({ "Image": self.image(),
            "Cmd": Some(command).filter(|words| !words.is_empty()),
            "Env": variables,
            "User": container.user,
            "WorkingDir": container.workdir,
            "StopTimeout": stop_timeout.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX)),
            "Labels": all,
            "HostConfig": {
                "Mounts": Vec::from_iter(container.mounts.iter().map(|mount| self.mount(mount))),
                "Memory": memory,
                "NanoCpus": u64::from(container.millicpus.unwrap_or_default()) * 1_000_000,
                "Dns": container.dns,
                "DnsSearch": container.dns_search,
            },
        });
        // Only the settings that a spec has get a field, so that the revisions of earlier releases stay the same.
        for (name, value) in container.to_docker_options().entries() {
            match value.as_object() {
                Some(fields) => json[name].object_mut().extend(fields.clone()),
                None => json[name] = value.clone(),
            }
        }
        let mut settings = Settings { json };
        let networks = self
            .named_networks()
            .into_iter()
            .chain(self.default_network());
        let endpoints = networks.map(|name| (name, self.endpoint(aliases, false)));
        settings.set_endpoints(Endpoints::from_iter(endpoints));
        settings.set_label(labels::PROJECT, &self.project);
        settings.set_label(labels::SERVICE, &self.name);
        settings.set_label(labels::CONFIG_HASH, revision);
        settings.set_label(label::REVISION, revision);
        settings
    }

    fn mount(&self, mount: &Mount) -> Value {
        let mut json = json!({"Type": "bind", "Source": mount.source(), "Target": mount.target(), "ReadOnly": mount.is_read_only()});
        if mount.is_volume() {
            let name = self.volume_name(mount);
            let short_name = &name[self.project.len() + 1..];
            let all = json!({labels::PROJECT: self.project, labels::SERVICE: self.name, labels::VOLUME: short_name});
            json["VolumeOptions"] = json!({"Labels": all});
            (json["Type"], json["Source"]) = ("volume".into(), name.into());
        }
        json
    }

    /// Returns the labels of the spec, and those that stand for its other settings.
    fn serving_labels(&self) -> LabelMap {
        let (spec, container) = (&self.spec, &self.spec.container);
        let (service, check) = (container.service.as_ref(), container.checks.first());
        let nets = || container.nets.iter();
        let subnets = nets().filter(|net| matches!(net, NetRequest::Net(_)));
        let addresses = nets().filter(|net| matches!(net, NetRequest::Addr(_)));

        let mut all = container.labels.clone();
        let mut set = |name: &str, value: Option<String>| {
            all.extend(value.map(|value| (name.to_owned(), value)));
        };
        set(label::NET, list(subnets));
        set(label::IP, list(addresses));
        if let Some(service) = service {
            set(label::SERVICE, Some(service.name.to_string()));
            set(label::PORT, list(NonZeroU16::new(service.port)));
            set(label::TAGS, list(&service.tags));
        }
        set(label::PLUGIN, list(container.plugin.map(|own| json!(own))));
        set(label::INGRESS, list(&container.ingress));
        let preference = container.ingress_prefers_local.then_some("local");
        set(label::INGRESS_PREFER, list(preference));
        if let Some(check) = check {
            set(label::CHECK, list([with_port(&check.probe, spec)]));
            set(label::CHECK_INTERVAL, check.interval.map(duration_text));
            set(label::CHECK_TIMEOUT, check.timeout.map(duration_text));
            set(label::CHECK_START, check.start_period.map(duration_text));
            set(label::CHECK_RISE, list(check.rise));
            set(label::CHECK_FALL, list(check.fall));
        }
        if !spec.urls.is_empty() {
            set(label::URL, list(&spec.urls));
            set(label::PORT, list(spec.url_port));
        }
        for (port, urls) in &spec.urls_by_port {
            set(&format!("{}.{port}", label::URL), list(urls));
        }
        set(label::PROTOCOL, list(spec.protocol));
        for (port, protocol) in &spec.protocols_by_port {
            set(&format!("{}.{port}", label::PROTOCOL), list([protocol]));
        }
        set(label::STICKY, list(spec.sticky.then_some(true)));
        set(label::CADDY, spec.caddy.clone());
        if let Some(backup) = spec.backup.clone() {
            set(label::BACKUP, Some(backup.schedule));
            set(label::BACKUP_PAUSE, backup.pause);
            set(label::BACKUP_KEEP, backup.keep);
            set(label::BACKUP_DUMP, backup.dump);
            set(label::BACKUP_LOAD, backup.load);
            set(label::BACKUP_EXCLUDE, backup.exclude);
        }
        for (name, own) in &spec.jobs {
            let name = format!("{}{name}", label::JOB_PREFIX);
            set(&name, Some(format!("{} {}", own.schedule, own.command)));
            set(&format!("{name}.{}", job::TIMEZONE), own.timezone.clone());
            set(&format!("{name}.{}", job::TIMEOUT), own.timeout.clone());
        }
        set(
            labels::DISK_LIMIT,
            list(spec.disk_bytes.filter(|limit| *limit > 0)),
        );
        let leader_check = spec.leader.iter().map(|probe| with_port(probe, spec));
        set(label::LEADER, list(leader_check));
        set(
            label::GROUP_REPLACE,
            list(spec.group_replace.then_some(true)),
        );
        set(label::NODE, spec.nodes.clone());
        set(label::FAILOVER, list(spec.failover));
        let order = spec.stop_first.then_some(policy::STOP_FIRST);
        set(label::UPDATE, list(order));
        set(label::UPDATE_TIMEOUT, spec.ready_timeout.map(duration_text));
        all
    }
}

pub(super) fn default_network(project: &str) -> String {
    format!("{project}_default")
}

fn duration_text(time: Duration) -> String {
    format!("{}ms", time.as_millis())
}

/// Returns the value of a label with these items, or `None` without any.
fn list(items: impl IntoIterator<Item: ToString>) -> Option<String> {
    let texts = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    (!texts.is_empty()).then(|| texts.join(","))
}

/// Gives a probe without a port that of the container's service or its URLs, or else the first TCP port that the container publishes.
fn with_port(probe: &Probe, spec: &ServiceSpec) -> Probe {
    let container = &spec.container;
    let registered = (container.service.iter().map(|service| service.port)).chain(spec.url_port);
    let published = container.ports.iter().map(|port| (*port).into());
    let public = container.ingress.iter().copied().chain(published);
    let public = public.filter(|port| !port.public().is_udp());
    let public = public.map(|port| port.container_port());
    let mut ports = registered
        .chain(public)
        .chain(spec.urls_by_port.keys().copied());
    let mut probe = probe.clone();
    if let Probe::Http { port, .. } | Probe::Tcp { port } = &mut probe {
        *port = port.or(ports.find(|number| *number != 0));
    }
    probe
}

/// The archive has no times, so the same files give the same revision.
fn pack(files: &[FileSpec]) -> std::io::Result<Vec<u8>> {
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let mut builder = tar::Builder::new(Vec::new());
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(file.content.len() as u64);
        header.set_mode(if file.executable { 0o755 } else { 0o644 });
        header.set_uid(0);
        header.set_gid(0);
        builder.append_data(&mut header, &file.path[1..], &file.content[..])?;
    }
    builder.into_inner()
}
