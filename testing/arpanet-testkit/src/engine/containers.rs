//! The containers of the fake engine.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::programs::LogLine;
use super::routes::{Request, text, texts};
use super::volumes::is_anonymous;
use super::{Ailment, EngineState, File, MISSING_PROGRAM, Outcome};
use crate::simulation::TestImage;

/// A container of a [`FakeEngine`](super::FakeEngine).
#[derive(Debug, Clone)]
pub struct Container {
    /// Its id.
    pub id: String,
    /// Its name, without a slash.
    pub name: String,
    /// The body of its creation.
    pub body: Value,
    /// `created`, `running`, `restarting` or `exited`.
    pub state: &'static str,
    /// Whether it has neither been stopped by a request, nor exited with 0.
    pub is_expected: bool,
    /// Whether it fails its health check.
    pub is_unhealthy: bool,
    /// The files that clients have copied into it, outside of its mounts.
    pub files: BTreeMap<PathBuf, File>,
    /// The bytes that its program has written outside of its mounts.
    pub file_bytes: u64,
    /// The addresses at which its program listens, at first those of its variable `LISTEN`. With `None`, its sockets are unknown.
    pub listeners: Option<Vec<SocketAddrV4>>,
    /// The bodies of the commands that were created in it. The command `false` exits with 1.
    pub commands: Vec<Value>,
    /// `None` unless its image is [declared](EngineState::declare_images).
    pub(super) behaviour: Option<TestImage>,
    /// Whether it has not passed the check of its declared image since its start.
    pub is_starting: bool,
    pub(super) log: Vec<LogLine>,
    /// The exit code, or `None` while it runs.
    pub(super) exit: watch::Sender<Option<i64>>,
    /// The id of its image.
    pub(super) image: String,
    /// The labels of its image.
    pub(super) image_labels: Value,
    /// The default runtime of its engine at its creation.
    runtime: Option<String>,
    pub(super) mounts: Vec<Value>,
    exit_code: i64,
    /// Whether it has stopped while the disk was full, and nothing has stored its state since.
    is_listed_as_running: bool,
    /// The starts by its restart policy since the last one by a request.
    restart_count: u64,
    created: SystemTime,
    pub(super) started: SystemTime,
    finished: SystemTime,
}

impl Container {
    /// Whether it runs or restarts.
    #[must_use]
    pub fn is_running(&self) -> bool {
        ["running", "restarting"].contains(&self.state)
    }

    /// Whether the endpoint runs it only to protect other objects from a prune.
    #[must_use]
    pub fn is_keeper(&self) -> bool {
        self.name.starts_with("arpanet2-keeper-")
    }

    /// Iterates over the names of its volumes, and the paths that it mounts.
    pub fn sources(&self) -> impl Iterator<Item = &str> {
        (self.mounts.iter()).map(|mount| text(mount.get("Name").unwrap_or(&mount["Source"])))
    }

    /// Returns the id of its process if its sockets are known. No real process has such a high id.
    pub(super) fn process(&self) -> Option<u32> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.id);
        self.listeners.as_ref().map(|_| hash as u32 | 1 << 30)
    }

    pub(super) fn restarts(&self) -> bool {
        ["always", "unless-stopped"]
            .contains(&text(&self.body["HostConfig"]["RestartPolicy"]["Name"]))
    }

    pub(super) fn end(&mut self, code: i64) {
        (self.state, self.exit_code, self.finished) = ("exited", code, SystemTime::now());
        self.exit.send_replace(Some(code));
    }

    /// Returns its networks with its aliases, by their names.
    pub(crate) fn endpoints(&self) -> Map<String, Value> {
        let mode = self.body["HostConfig"]["NetworkMode"].as_str();
        let requested = &self.body["NetworkingConfig"]["EndpointsConfig"];
        let names = texts(requested)
            .into_iter()
            .chain([mode.unwrap_or("bridge").to_owned()])
            .filter(|_| self.network_owner().is_none());
        let describe = |name: String| {
            let mut endpoint = json!({"NetworkID": "", "Aliases": requested[&name]["Aliases"]});
            if let Some(options) = requested[&name].get("DriverOpts") {
                endpoint["DriverOpts"] = options.clone();
            }
            (name, endpoint)
        };
        names.map(describe).collect()
    }

    /// Returns the name or the id of the container whose network it has.
    #[must_use]
    pub fn network_owner(&self) -> Option<&str> {
        text(&self.body["HostConfig"]["NetworkMode"]).strip_prefix("container:")
    }

    /// Returns the time of its last start.
    #[must_use]
    pub const fn started(&self) -> SystemTime {
        self.started
    }

    fn networks(&self) -> Value {
        json!({"Networks": self.endpoints()})
    }

    fn listed(&self) -> Value {
        let state = match self.is_listed_as_running {
            true => "running",
            false => self.state,
        };
        let status = match state {
            "running" if self.is_unhealthy => "Up 1 second (unhealthy)".to_owned(),
            "running" if self.is_starting => "Up 1 second (health: starting)".to_owned(),
            "running" => "Up 1 second".to_owned(),
            "restarting" => format!("Restarting ({}) 1 second ago", self.exit_code),
            "exited" => format!("Exited ({}) 1 second ago", self.exit_code),
            _ => "Created".to_owned(),
        };
        json!({
            "Id": self.id, "Names": [format!("/{}", self.name)], "Image": self.body["Image"], "ImageID": self.image, "Labels": self.body["Labels"],
            "Created": self.created.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs(),
            "State": state, "Status": status, "Mounts": self.mounts, "NetworkSettings": self.networks(),
        })
    }

    fn inspected(&self) -> Value {
        let [created, started, finished] = [self.created, self.started, self.finished]
            .map(|it| humantime::format_rfc3339_nanos(it).to_string());
        let health = match self.state {
            "running" if self.is_starting => "starting",
            "running" if !self.is_unhealthy => "healthy",
            _ => "unhealthy",
        };
        let has_health = self.body.get("Healthcheck").is_some() && self.state != "created";
        let mut inspected = json!({
            "Id": self.id, "Name": format!("/{}", self.name), "Created": created,
            "Image": self.image, "RestartCount": self.restart_count,
            "Config": self.body, "HostConfig": self.body["HostConfig"],
            "State": {
                "Status": self.state, "Running": self.is_running(), "ExitCode": self.exit_code, "Error": "", "OOMKilled": false,
                "StartedAt": started, "FinishedAt": finished,
            },
            "Mounts": self.mounts, "NetworkSettings": self.networks(),
        });
        if let Some(runtime) = &self.runtime
            && text(&self.body["HostConfig"]["Runtime"]).is_empty()
        {
            inspected["HostConfig"]["Runtime"] = runtime.as_str().into();
        }
        inspected["State"]["Pid"] = self.process().into();
        if has_health {
            inspected["State"]["Health"] = json!({"Status": health});
        }
        inspected
    }
}

impl EngineState {
    pub(super) fn route_containers(
        &mut self,
        method: &str,
        path: &[&str],
        request: &Request,
    ) -> Outcome {
        let (reference, action) = match (method, path) {
            ("GET", ["json"]) => return Ok((200, self.list(request))),
            ("POST", ["create"]) => return self.create(request),
            ("POST", ["prune"]) => {
                let stopped = self.containers.values().filter(|it| !it.is_running());
                let ids = Vec::from_iter(stopped.map(|it| it.id.clone()));
                ids.iter().for_each(|id| self.remove(id, false));
                self.emit("container", "prune", "", &json!({}));
                return Ok((200, json!({"ContainersDeleted": ids})));
            }
            ("DELETE", [reference]) => (reference, "remove"),
            (_, [reference, action]) => (reference, *action),
            _ => return Err((404, "page not found".to_owned())),
        };
        let container = self
            .find(reference)
            .ok_or((404, format!("No such container: {reference}")))?;
        let (id, is_running) = (&container.id.clone(), container.is_running());
        match action {
            "json" if request.is_true("size") => {
                if self.ailment() == Some(Ailment::BrokenStorage) {
                    return Err((500, "error calculating the size".to_owned()));
                }
                let mut inspected = container.inspected();
                inspected["SizeRw"] = container.file_bytes.into();
                return Ok((200, inspected));
            }
            "json" => return Ok((200, container.inspected())),
            "changes" => {
                let paths = container.files.keys();
                return Ok((
                    200,
                    paths.map(|path| json!({"Path": path, "Kind": 1})).collect(),
                ));
            }
            "stats" => return Ok((200, super::programs::usage())),
            "resize" => {}
            // The container keeps running, so only the list of requests shows a pause.
            "pause" | "unpause" if is_running => {}
            "start" if is_running => return Ok((304, Value::Null)),
            "stop" if !is_running => {
                self.containers.get_mut(id).unwrap().is_expected = false;
                return Ok((304, Value::Null));
            }
            "start" if container.body["Entrypoint"][0] == MISSING_PROGRAM => {
                return Err((400, "executable file not found in $PATH".to_owned()));
            }
            "start"
                if let Some(owner) = container.network_owner()
                    && self.find(owner).is_none_or(|it| it.state != "running") =>
            {
                return Err((
                    409,
                    format!("cannot join network of a non running container: {owner}"),
                ));
            }
            "start" => self.start(id),
            "restart" => {
                if is_running {
                    self.kill(id, 15);
                    self.emit_container("stop", id, None);
                }
                self.start(id);
                self.emit_container("restart", id, None);
            }
            "exec" => {
                let exec = self.new_id();
                let code = i64::from(request.body["Cmd"][0] == "false");
                self.execs.insert(exec.clone(), code);
                let container = self.containers.get_mut(id).unwrap();
                container.commands.push(request.body.clone());
                return Ok((201, json!({"Id": exec})));
            }
            "archive" => self.unpack(id, &request.query["path"], &request.bytes),
            "update" => {
                let settings = &mut self.containers.get_mut(id).unwrap().body["HostConfig"];
                settings["RestartPolicy"] = request.body["RestartPolicy"].clone();
                self.emit_container("update", id, None);
            }
            "stop" => {
                self.kill(id, 15);
                self.emit_container("stop", id, None);
            }
            "kill" if is_running => self.kill(id, 9),
            "kill" => return Err((409, format!("container {id} is not running"))),
            "remove" if is_running && !request.is_true("force") => {
                return Err((
                    409,
                    format!("cannot remove container {reference}: container is running"),
                ));
            }
            "remove" if self.refuses_removals => {
                return Err((409, format!("removal of {id} is already in progress")));
            }
            "remove" => self.remove(id, request.is_true("v")),
            // As in Docker 20.10, which looks for the network namespace of the last run.
            "rename" if container.state == "restarting" => {
                return Err((404, format!("sandbox {id} not found")));
            }
            "rename" => {
                let name = self.free_name(&request.query["name"])?;
                let container = self.containers.get_mut(id).unwrap();
                let earlier = std::mem::replace(&mut container.name, name.clone());
                container.is_listed_as_running = false;
                self.emit(
                    "container",
                    "rename",
                    id,
                    &json!({"name": name, "oldName": format!("/{earlier}")}),
                );
            }
            _ => return Err((501, format!("the fake engine lacks the action {action}"))),
        }
        Ok((204, Value::Null))
    }

    /// Returns a container by its name, or by the start of its id.
    #[must_use]
    pub fn find(&self, reference: &str) -> Option<&Container> {
        (self.containers.values()).find(|it| it.name == reference || it.id.starts_with(reference))
    }

    fn free_name(&self, name: &str) -> Result<String, (u16, String)> {
        match self.reserved_names.contains(name)
            || self.containers.values().any(|it| it.name == name)
        {
            true => Err((
                409,
                format!("Conflict. The container name \"/{name}\" is already in use"),
            )),
            false => Ok(name.to_owned()),
        }
    }

    fn list(&self, request: &Request) -> Value {
        let listed = self.containers.values().filter(|it| {
            (it.is_running() || request.is_true("all") || request.filters.contains_key("status"))
                && request.allows("id", |id| it.id.starts_with(id))
                && request.allows("status", |status| it.state == status)
                && request.allows("volume", |name| it.sources().any(|source| source == name))
                && request.allows_labels(&it.body["Labels"])
        });
        let mut listed = Vec::from_iter(listed);
        listed.sort_by_key(|it| std::cmp::Reverse(it.created));
        listed.into_iter().map(Container::listed).collect()
    }

    fn create(&mut self, request: &Request) -> Outcome {
        if self.ailment() == Some(Ailment::BrokenStorage) {
            return Err((500, "input/output error".to_owned()));
        }
        let (mut body, id) = (request.body.clone(), self.new_id());
        let image = self
            .image(text(&body["Image"]))
            .ok_or((404, "No such image".to_owned()))?;
        if text(&body["Hostname"]).is_empty() {
            body["Hostname"] = id[..12].into();
        } else if text(&body["HostConfig"]["NetworkMode"]).starts_with("container:") {
            return Err((
                400,
                "conflicting options: hostname and the network mode".to_owned(),
            ));
        }
        if let Some(check) = image["Config"].get("Healthcheck") {
            body["Healthcheck"] = check.clone();
        }
        for (name, value) in image["Config"]["Labels"].as_object().into_iter().flatten() {
            if body["Labels"].get(name).is_none() {
                body["Labels"][name] = value.clone();
            }
        }
        let name = request.query.get("name").filter(|name| !name.is_empty());
        let name = self.free_name(name.map_or(&id[..8], String::as_str))?;
        let mut requested = Vec::new();
        for bind in texts(&body["HostConfig"]["Binds"]) {
            let parts = Vec::from_iter(bind.split(':'));
            requested.push((
                parts[0].to_owned(),
                parts[1].to_owned(),
                parts.get(2) != Some(&"ro"),
            ));
        }
        for mount in body["HostConfig"]["Mounts"]
            .as_array()
            .into_iter()
            .flatten()
        {
            if let Some(labels) = mount["VolumeOptions"].get("Labels") {
                self.create_volume(&json!({"Name": mount["Source"], "Labels": labels}));
            }
            requested.push((
                text(&mount["Source"]).to_owned(),
                text(&mount["Target"]).to_owned(),
                mount["ReadOnly"] != true,
            ));
        }
        let temporary = texts(&body["HostConfig"]["Tmpfs"]);
        let mut targets = requested.iter().map(|mount| &mount.1).chain(&temporary);
        if let Some(target) = targets.find(|target| !target.starts_with('/')) {
            return Err((400, format!("the mount path '{target}' must be absolute")));
        }
        for target in [texts(&body["Volumes"]), texts(&image["Config"]["Volumes"])].concat() {
            let target = target.trim_end_matches('/').to_owned();
            if requested.iter().all(|it| it.1 != target)
                && body["HostConfig"]["Tmpfs"].get(&target).is_none()
            {
                requested.push((String::new(), target, true));
            }
        }
        let mounts = requested.into_iter().map(|(source, target, is_writable)| match source.starts_with('/') {
            true => json!({"Type": "bind", "Source": source, "Destination": target, "RW": is_writable}),
            false => {
                let volume = self.create_volume(&json!({"Name": source}));
                json!({"Type": "volume", "Name": volume["Name"], "Destination": target, "RW": is_writable})
            }
        });
        let container = Container {
            mounts: mounts.collect(),
            id: id.clone(),
            name,
            files: BTreeMap::new(),
            file_bytes: 0,
            listeners: texts(&body["Env"]).into_iter().find_map(|variable| {
                let addresses = variable.strip_prefix("LISTEN=")?.split(',');
                Some(addresses.flat_map(str::parse).collect())
            }),
            commands: Vec::new(),
            behaviour: self.behaviours.get(text(&image["Id"])).copied(),
            is_starting: false,
            log: Vec::new(),
            exit: watch::Sender::new(Some(0)),
            image: text(&image["Id"]).to_owned(),
            image_labels: image["Config"]["Labels"].clone(),
            runtime: self.default_runtime.clone(),
            body,
            state: "created",
            is_expected: true,
            is_unhealthy: false,
            exit_code: 0,
            is_listed_as_running: false,
            restart_count: 0,
            created: SystemTime::now() - self.clock_delay,
            started: SystemTime::UNIX_EPOCH,
            finished: SystemTime::UNIX_EPOCH,
        };
        self.containers.insert(id.clone(), container);
        self.emit_container("create", &id, None);
        Ok((201, json!({"Id": id, "Warnings": []})))
    }

    pub(super) fn start(&mut self, id: &str) {
        let container = self.containers.get_mut(id).unwrap();
        (container.state, container.started, container.exit_code) =
            ("running", SystemTime::now(), 0);
        (container.is_expected, container.is_unhealthy) = (true, false);
        (container.restart_count, container.is_listed_as_running) = (0, false);
        container.exit.send_replace(None);
        for source in container.sources().filter(|_| !container.is_keeper()) {
            self.content.entry(source.to_owned()).or_default();
        }
        let exit_code = container.run();
        self.emit_container("start", id, None);
        if self.containers[id].behaviour == Some(TestImage::OutOfMemory) {
            self.emit_container("oom", id, None);
        }
        if let Some(code) = exit_code {
            self.exit(id, code);
        }
    }

    pub(super) fn connect(&mut self, network: &str, body: &Value) -> Outcome {
        let container = self.containers.get_mut(text(&body["Container"]));
        let container = container.ok_or((404, "No such container".to_owned()))?;
        container.body["NetworkingConfig"]["EndpointsConfig"][network] =
            body["EndpointConfig"].clone();
        Ok((200, Value::Null))
    }

    /// Ends a container without a request. With a restart policy, it restarts until a request stops it.
    pub fn exit(&mut self, id: &str, code: i64) {
        let container = self.containers.get_mut(id).unwrap();
        container.end(code);
        container.is_expected = code != 0 || container.restarts();
        if container.restarts() {
            container.state = "restarting";
        }
        self.emit_container("die", id, None);
    }

    /// Ends a container, and lets its restart policy start it again at once.
    pub fn crash_once(&mut self, id: &str) {
        let count = self.containers[id].restart_count;
        self.exit(id, 137);
        self.start(id);
        self.containers.get_mut(id).unwrap().restart_count = count + 1;
    }

    /// Same as [`crash_once`](Self::crash_once), after a lack of memory. As in Docker, only an event shows that cause.
    pub fn run_out_of_memory(&mut self, id: &str) {
        self.emit_container("oom", id, None);
        self.crash_once(id);
    }

    /// Makes a container's file at a path grow, or shrink for a negative number. The file is in the volume that has the path, if any has.
    pub fn grow_file(&mut self, id: &str, path: &str, bytes: i64) {
        let container = self.containers.get_mut(id).unwrap();
        let has_path = |mount: &&Value| Path::new(path).starts_with(text(&mount["Destination"]));
        let size = match container.mounts.iter().find(has_path) {
            Some(mount) => self
                .volume_bytes
                .entry(text(&mount["Name"]).to_owned())
                .or_default(),
            None => &mut container.file_bytes,
        };
        *size = size.saturating_add_signed(bytes);
    }

    /// Sets the result of a container's health check.
    pub fn set_unhealthy(&mut self, id: &str, is_unhealthy: bool) {
        let container = self.containers.get_mut(id).unwrap();
        (container.is_unhealthy, container.is_starting) = (is_unhealthy, false);
        let status = if is_unhealthy { "unhealthy" } else { "healthy" };
        self.emit_container(&format!("health_status: {status}"), id, None);
    }

    /// Stops the containers that have outlasted a crash of the engine. As in Docker, only the policy `always` starts them again.
    pub(super) fn stop_leftovers(&mut self) {
        let running = self.containers.values().filter(|own| own.is_running());
        for id in Vec::from_iter(running.map(|own| own.id.clone())) {
            self.kill(&id, 15);
            self.emit_container("stop", &id, None);
            let container = self.containers.get_mut(&id).unwrap();
            container.is_expected =
                container.body["HostConfig"]["RestartPolicy"]["Name"] == "always";
            // Most servers handle the signal.
            container.exit_code = 0;
        }
    }

    fn kill(&mut self, id: &str, signal: i64) {
        self.emit_container("kill", id, Some(signal));
        let is_full = self.ailment() == Some(Ailment::DiskFull);
        let container = self.containers.get_mut(id).unwrap();
        let is_trapped = signal == 15
            && container.body["Cmd"]
                .to_string()
                .contains("trap 'exit 0' TERM");
        container.end(if is_trapped { 0 } else { 128 + signal });
        container.is_listed_as_running = is_full;
        container.is_expected = false;
        self.emit_container("die", id, None);
    }

    fn remove(&mut self, id: &str, with_volumes: bool) {
        let container = self.containers[id].clone();
        if container.is_running() {
            self.kill(id, 9);
        }
        self.containers.remove(id);
        for name in container
            .sources()
            .filter(|name| with_volumes && is_anonymous(name))
        {
            if !self.is_used(name) {
                self.remove_volume(name);
            }
        }
        self.emit("container", "destroy", id, &json!({"name": container.name}));
        self.removed_containers.push(container);
    }

    fn emit_container(&mut self, action: &str, id: &str, signal: Option<i64>) {
        let mut attributes = json!({"name": self.containers[id].name});
        if action == "die" {
            attributes["exitCode"] = self.containers[id].exit_code.to_string().into();
        }
        if let Some(signal) = signal {
            attributes["signal"] = signal.to_string().into();
        }
        // As in Docker, a label replaces the attribute with its name.
        for name in ["exitCode", "signal"] {
            if let Some(value) = self.containers[id].body["Labels"].get(name) {
                attributes[name] = value.clone();
            }
        }
        self.emit("container", action, id, &attributes);
    }
}
