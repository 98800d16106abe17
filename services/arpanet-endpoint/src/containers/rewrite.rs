//! Turns a client's request into the one for the engine of the chosen node. Without I/O.

use std::collections::BTreeMap;
use std::path::Path;

use arpanet_core::{NodeAddr, label};
use serde_json::{Value, json};

use super::original::OriginalRequest;
use super::ports::publication::PortPlan;
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::files::CopiedFiles;
use crate::json::Json;
use crate::nodes::Node;
use crate::replacement::{Generation, addresses};
use crate::volumes::VolumeLocation;
use crate::{labels, mounts};

const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The labels that only some containers get. The others must not inherit them from an image of `docker commit`.
const OPTIONAL_LABELS: [&str; 9] = [
    labels::FORMER_IDS,
    labels::HOME,
    labels::MEMORY,
    labels::PORTS,
    labels::FILES,
    labels::REQUEST,
    labels::GENERATION,
    label::PUBLISHED,
    label::FORMER_ADDRESSES,
];

/// The decisions of a plan that change the request.
#[derive(Debug)]
pub(super) struct Rewrite<'a> {
    pub(super) container: &'a ContainerRequest,
    pub(super) survey: &'a Survey,
    pub(super) target: &'a Node,
    /// The value of [`labels::ID`].
    pub(super) id: &'a str,
    /// Why the target was chosen.
    pub(super) reason: &'a str,
    pub(super) project_home: NodeAddr,
    pub(super) ports: &'a PortPlan,
    /// `None` unless it starts before its predecessor stops.
    pub(super) generation: Option<Generation>,
    pub(super) files: Option<&'a CopiedFiles>,
    /// The volumes that the container must get. It gets new ones in place of its other volumes on other nodes.
    pub(super) volumes: &'a [&'a VolumeLocation],
}

impl Rewrite<'_> {
    /// Returns the body for the engine.
    pub(super) fn apply(&self) -> Value {
        let mut body = self.container.body.clone();
        let mut original = OriginalRequest {
            id: self.id.to_owned(),
            ..OriginalRequest::default()
        };
        if body.field("HostConfig").is_object() {
            let host = body.field_mut("HostConfig");
            original.sources = self.replace_sources(host);
            if let Some(bindings) = self.ports.bindings.clone() {
                original.ports = std::mem::replace(host.field_mut("PortBindings"), bindings);
            }
            for volume in &self.survey.volumes {
                let is_required = self.volumes.iter().any(|it| it.name == volume.name);
                if !is_required && volume.node() != Some(self.target.address) {
                    mounts::renew_volume(host, &volume.name);
                }
            }
        }
        self.set_labels(body.field_mut("Labels"), &original);
        body
    }

    /// Gives the container its copies of files, and the endpoint of its node in place of a Docker socket. Returns the requested sources.
    fn replace_sources(&self, host_config: &mut Value) -> BTreeMap<String, String> {
        let (info, own_socket) = (self.target.info(), &self.survey.socket);
        let mut sockets = vec![own_socket.as_path()];
        if !self.container.keeps_engine_socket {
            sockets.extend(ENGINE_SOCKETS.map(Path::new));
        }
        let copy_of = |source: &Path| {
            let files = self.files?;
            let index = files.originals.iter().position(|it| it.path == source)?;
            Some(files.path(info?.files.as_ref()?, index))
        };
        mounts::replace_sources(host_config, |source, _| {
            let new = match sockets.contains(&Path::new(source)) {
                true => info.map_or(own_socket, |info| &info.socket).clone(),
                false => copy_of(Path::new(source))?,
            };
            Some(new.to_string_lossy().into_owned())
        })
    }

    fn set_labels(&self, all: &mut Value, original: &OriginalRequest) {
        let (container, image, all) = (self.container, &self.survey.image, all.object_mut());
        // Tools copy the labels of a container to its replacement.
        all.retain(|name, _| !name.starts_with(label::PLACEMENT));
        let mut set = |name: &str, value: String| {
            if !value.is_empty() || image.has_label(name) {
                all.insert(name.to_owned(), value.into());
            }
        };
        for name in OPTIONAL_LABELS {
            set(name, String::new());
        }
        set(label::PLACEMENT, self.reason.to_owned());
        set(labels::ID, self.id.to_owned());
        set(labels::NODE, self.target.name.clone());
        set(labels::GROUP, container.group.clone());
        if !container.project.is_empty() {
            set(labels::HOME, self.project_home.to_string());
        }
        if container.memory > 0 {
            set(labels::MEMORY, container.memory.to_string());
        }
        if let Some(generation) = self.generation {
            set(labels::GENERATION, generation.to_label());
        }
        set(
            label::FORMER_ADDRESSES,
            addresses::to_text(&self.survey.former_addresses),
        );
        if let Some(files) = self.files {
            set(labels::FILES, json!(files).to_string());
        }
        if !original.is_empty() {
            set(labels::REQUEST, json!(original).to_string());
        }
        for (name, value) in &self.ports.labels {
            set(name, value.clone());
        }
        // Only the creator of a container can give up its data.
        if image.has_label(label::DISPOSABLE) && !container.is_disposable {
            set(label::DISPOSABLE, "false".to_owned());
        }
    }
}
