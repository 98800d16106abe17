//! Sends the request sequences of Docker's client and of Compose 2.40, for the project `shop`.

use arpanet_testkit::engine::{
    IMAGE, IMAGE_WITH_VOLUME, call, call_with_bytes, call_with_headers, filters,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::cluster::NETWORK;

const PREFIX: &str = "com.docker.compose.";

/// The error is the message of the response.
pub(crate) type Outcome<T = ()> = Result<T, String>;

#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(outcome: Outcome<T>, texts: &[&str]) {
    let message = outcome.unwrap_err();
    assert!(
        texts.iter().all(|text| message.contains(text)),
        "{message}\nlacks one of {texts:?}"
    );
}

/// A service of a compose file, or the options of `docker run`.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub(crate) name: &'static str,
    pub(crate) body: Value,
    scale: usize,
    /// The request for its named volume.
    volume: Option<Value>,
    /// Whether its replicas are recreated concurrently, as by Compose. One at a time gives tests a fixed placement.
    pub(crate) is_recreated_at_once: bool,
}

impl Service {
    pub(crate) fn stateless(name: &'static str, scale: usize) -> Self {
        let body = json!({"Image": IMAGE, "Labels": {}, "HostConfig": {"NetworkMode": NETWORK}});
        Self {
            name,
            body,
            scale,
            volume: None,
            is_recreated_at_once: false,
        }
    }

    pub(crate) fn with_path(name: &'static str, path: &str) -> Self {
        Self::stateless(name, 1).set("Binds", json!([format!("{path}:/data")]))
    }

    pub(crate) fn with_volume(name: &'static str) -> Self {
        let volume = format!("shop_{name}");
        let service = Self::with_path(name, &volume);
        let volume =
            Some(json!({"Name": volume, "Labels": {"com.docker.compose.project": "shop"}}));
        Self { volume, ..service }
    }

    pub(crate) fn with_nfs(name: &'static str) -> Self {
        let mut service = Self::with_volume(name);
        service.volume.as_mut().unwrap()["DriverOpts"] = json!({"type": "nfs"});
        service
    }

    pub(crate) fn with_anonymous_volume(name: &'static str) -> Self {
        let mut service = Self::stateless(name, 1);
        service.body["Image"] = IMAGE_WITH_VOLUME.into();
        service
    }

    pub(crate) fn label(mut self, name: &str, value: &str) -> Self {
        self.body["Labels"][name] = value.into();
        self
    }

    /// Sets a field of the `HostConfig`.
    pub(crate) fn set(mut self, field: &str, value: Value) -> Self {
        self.body["HostConfig"][field] = value;
        self
    }

    pub(crate) fn on(self, host: usize) -> Self {
        self.label("arpanet.node", &format!("0.{}", host + 1))
    }

    pub(crate) fn scale(self, scale: usize) -> Self {
        Self { scale, ..self }
    }

    /// Publishes the port 80 at `[IP:][PORT]`.
    pub(crate) fn publish(self, address: &str) -> Self {
        let (ip, port) = address.rsplit_once(':').unwrap_or(("", address));
        self.set(
            "PortBindings",
            json!({"80/tcp": [{"HostIp": ip, "HostPort": port}]}),
        )
    }

    pub(crate) fn restarting(self) -> Self {
        self.set("RestartPolicy", json!({"Name": "unless-stopped"}))
    }

    pub(crate) fn hash(&self) -> String {
        let bytes = self.body.to_string().into_bytes().into_iter();
        bytes
            .fold(0_u64, |hash, byte| {
                hash.wrapping_mul(31).wrapping_add(byte.into())
            })
            .to_string()
    }

    pub(crate) fn container(&self, number: usize) -> Value {
        let (mut body, hash, number) = (self.body.clone(), self.hash(), number.to_string());
        let labels = [
            ("project", "shop"),
            ("service", self.name),
            ("oneoff", "False"),
            ("config-hash", &hash),
            ("container-number", &number),
        ];
        for (name, value) in labels {
            body["Labels"][format!("{PREFIX}{name}")] = value.into();
        }
        body
    }
}

pub(crate) fn label<'a>(container: &'a Value, name: &str) -> &'a str {
    container["Labels"][format!("{PREFIX}{name}")]
        .as_str()
        .unwrap()
}

pub(crate) fn id(container: &Value) -> &str {
    container["Id"].as_str().unwrap()
}

/// Returns a tar archive of files with their contents. A content such as `-> /data` makes a symbolic link.
pub(crate) fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let owner = std::fs::metadata("/proc/self").unwrap();
    let mut builder = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(owner.uid().into());
        header.set_gid(owner.gid().into());
        if let Some(target) = content.strip_prefix("-> ") {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            builder.append_link(&mut header, name, target).unwrap();
        } else {
            header.set_size(content.len() as u64);
            builder
                .append_data(&mut header, name, content.as_bytes())
                .unwrap();
        }
    }
    builder.into_inner().unwrap()
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3_000);

pub(crate) struct Docker {
    connect: Box<dyn Fn() -> DuplexStream>,
    /// The trace id of the current run of Compose. `None` for other clients.
    trace_id: Mutex<Option<u128>>,
    /// The version that its runs of Compose report.
    pub(crate) compose_version: &'static str,
    /// The time that each request for a stop needs to arrive.
    pub(crate) stop_delay: Duration,
    /// The number of requests until one is delayed, and its delay.
    pub(crate) delay: Mutex<Option<(usize, Duration)>>,
    /// The responses to creations.
    pub(crate) created: Mutex<Vec<Value>>,
    /// The ids in the removals that were accepted.
    pub(crate) removed: Mutex<Vec<String>>,
}

impl Docker {
    pub(crate) fn new(connect: impl Fn() -> DuplexStream + 'static) -> Self {
        Self {
            connect: Box::new(connect),
            trace_id: Mutex::default(),
            compose_version: "v5.5.1",
            stop_delay: Duration::ZERO,
            delay: Mutex::default(),
            created: Mutex::default(),
            removed: Mutex::default(),
        }
    }

    /// Gives the further requests the headers of a new run of Compose.
    pub(crate) fn begin_compose_run(&self) {
        *self.trace_id.lock() = Some(rand::random());
    }

    /// Lists containers as a client that does not belong to the run of Compose.
    pub(crate) async fn list_outside_of_run(&self, filters: Value) -> Outcome<Vec<Value>> {
        let trace_id = self.trace_id.lock().take();
        let listed = self.try_list(filters).await;
        *self.trace_id.lock() = trace_id;
        listed
    }

    /// Continues the run of Compose with the connections of another client, as after a restart of the agent.
    pub(crate) fn reconnect(&mut self, other: Self) {
        self.connect = other.connect;
    }

    fn headers(&self) -> Vec<(&'static str, String)> {
        match *self.trace_id.lock() {
            None => vec![("user-agent", "Docker-Client".to_owned())],
            Some(trace) => {
                let span = rand::random::<u64>();
                vec![
                    ("user-agent", format!("compose/{}", self.compose_version)),
                    ("traceparent", format!("00-{trace:032x}-{span:016x}-01")),
                ]
            }
        }
    }

    /// Sends a request such as `POST /containers/prune`, with the version that the server offers.
    pub(crate) async fn send_with(&self, line: &str, body: &Value) -> Outcome<Value> {
        let (_, version) = call((self.connect)(), "GET /version", &Value::Null).await;
        let line = line.replacen(
            ' ',
            &format!(" /v{}", version["ApiVersion"].as_str().unwrap()),
            1,
        );
        self.send_exactly(&line, body).await
    }

    pub(crate) async fn send_exactly(&self, line: &str, body: &Value) -> Outcome<Value> {
        let body = Some(body)
            .filter(|it| !it.is_null())
            .map(Value::to_string)
            .unwrap_or_default();
        if line.ends_with("/stop") && !self.stop_delay.is_zero() {
            tokio::time::sleep(self.stop_delay).await;
        }
        let is_due = |(remaining, _): &mut (usize, Duration)| {
            std::mem::replace(remaining, remaining.saturating_sub(1)) == 0
        };
        let delay = self.delay.lock().take_if(is_due);
        if let Some((_, time)) = delay {
            tokio::time::sleep(time).await;
        }
        let headers = self.headers();
        let response = call_with_headers(&headers, (self.connect)(), line, body.into());
        let response = tokio::time::timeout(REQUEST_TIMEOUT, response);
        match response.await.unwrap_or_else(|_| panic!("{line} hangs")) {
            (..400, body) => Ok(body),
            (status, body) => Err(format!(
                "{status} {}",
                body["message"].as_str().unwrap_or_default()
            )),
        }
    }

    /// Sends a request without a body, and returns its connection, which stays open as in a client's pool.
    pub(crate) async fn send_and_keep_open(&self, line: &str) -> DuplexStream {
        let (mut stream, headers) = ((self.connect)(), self.headers().into_iter());
        let headers =
            String::from_iter(headers.map(|(name, value)| format!("{name}: {value}\r\n")));
        let request = format!("{line} HTTP/1.1\r\nHost: docker\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
        stream
    }

    pub(crate) async fn send(&self, line: &str) -> Outcome<Value> {
        self.send_with(line, &Value::Null).await
    }

    /// `docker cp` of files with their contents into a directory of a container.
    pub(crate) async fn upload(
        &self,
        container: &str,
        directory: &str,
        files: &[(&str, &str)],
    ) -> Outcome {
        self.upload_archive(container, directory, archive(files))
            .await
    }

    pub(crate) async fn upload_archive(
        &self,
        container: &str,
        directory: &str,
        archive: Vec<u8>,
    ) -> Outcome {
        let line = format!("PUT /containers/{container}/archive?path={directory}");
        match call_with_bytes((self.connect)(), &line, archive).await {
            (..400, _) => Ok(()),
            (status, body) => Err(format!("{status} {body}")),
        }
    }

    pub(crate) async fn list(&self, filter: Value) -> Vec<Value> {
        self.try_list(filter).await.unwrap()
    }

    pub(crate) async fn try_list(&self, filter: Value) -> Outcome<Vec<Value>> {
        let list = self
            .send(&format!("GET /containers/json?all=1&{}", filters(&filter)))
            .await;
        Ok(list?.as_array().unwrap().clone())
    }

    pub(crate) async fn inspect(&self, name: &str) -> Outcome<Value> {
        self.send(&format!("GET /containers/{name}/json")).await
    }

    /// Sends an action such as `start`.
    pub(crate) async fn act(&self, action: &str, name: &str) -> Outcome {
        self.send(&format!("POST /containers/{name}/{action}"))
            .await
            .map(drop)
    }

    pub(crate) async fn remove(&self, name: &str, query: &str) -> Outcome {
        let container = self.inspect(name).await?;
        self.send(&format!("DELETE /containers/{name}?{query}"))
            .await?;
        self.removed.lock().push(id(&container).to_owned());
        Ok(())
    }

    pub(crate) async fn create(&self, name: &str, body: &Value) -> Outcome<String> {
        let created = self
            .send_with(&format!("POST /containers/create?name={name}"), body)
            .await?;
        self.created.lock().push(created.clone());
        Ok(id(&created).to_owned())
    }

    /// `docker run -d --name NAME`
    pub(crate) async fn run(&self, service: &Service) -> Outcome {
        self.act("start", &self.create(service.name, &service.body).await?)
            .await
    }

    pub(crate) fn warnings(&self) -> String {
        self.created
            .lock()
            .iter()
            .map(|it| it["Warnings"].to_string())
            .collect()
    }

    pub(crate) async fn project(&self) -> Vec<Value> {
        self.list(json!({"label": [format!("{PREFIX}project=shop")]}))
            .await
    }

    pub(crate) async fn up(&self, services: &[Service]) -> Outcome {
        self.converge(services, false).await
    }

    /// `compose up -d`, optionally with `--force-recreate`
    pub(crate) async fn converge(&self, services: &[Service], is_forced: bool) -> Outcome {
        self.create_all(services, is_forced).await?;
        for container in self.project().await {
            if container["State"] != "running"
                && services
                    .iter()
                    .any(|it| it.name == label(&container, "service"))
            {
                if container["Labels"]["secret"].is_string() {
                    self.upload(id(&container), "/", &[("secret", "x")]).await?;
                }
                self.act("start", id(&container)).await?;
            }
        }
        Ok(())
    }

    /// `compose create`
    pub(crate) async fn create_all(&self, services: &[Service], is_forced: bool) -> Outcome {
        for volume in services.iter().flat_map(|it| &it.volume) {
            match self
                .send(&format!(
                    "GET /volumes/{}",
                    volume["Name"].as_str().unwrap()
                ))
                .await
            {
                Err(error) if error.starts_with("404") => {
                    self.send_with("POST /volumes/create", volume).await?
                }
                result => result?,
            };
        }
        let existing = self.project().await;
        for service in services {
            let mut containers = Vec::from_iter(
                existing
                    .iter()
                    .filter(|it| label(it, "service") == service.name),
            );
            containers.sort_by_key(|it| {
                (
                    label(it, "config-hash") != service.hash(),
                    label(it, "container-number"),
                )
            });
            for surplus in containers.split_off(service.scale.min(containers.len())) {
                self.act("stop", id(surplus)).await?;
                self.remove(id(surplus), "force=1").await?;
            }
            let number = |container: &Value| {
                label(container, "container-number")
                    .parse::<usize>()
                    .unwrap()
            };
            let outdated = (containers.iter())
                .filter(|it| is_forced || label(it, "config-hash") != service.hash());
            let recreations = outdated.map(|old| self.recreate(service, id(old), number(old)));
            let recreations = Vec::from_iter(recreations);
            if service.is_recreated_at_once {
                futures_util::future::try_join_all(recreations).await?;
            } else {
                for recreation in recreations {
                    recreation.await?;
                }
            }
            let last = containers
                .iter()
                .map(|it| number(it))
                .max()
                .unwrap_or_default();
            for number in (last + 1..).take(service.scale - containers.len()) {
                self.create(
                    &format!("shop-{}-{number}", service.name),
                    &service.container(number),
                )
                .await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn recreate(&self, service: &Service, old: &str, number: usize) -> Outcome {
        let (name, mut body) = (
            format!("shop-{}-{number}", service.name),
            service.container(number),
        );
        if body["Image"] == IMAGE_WITH_VOLUME
            && let Some(mount) = self.inspect(old).await?["Mounts"]
                .as_array()
                .and_then(|it| it.last())
        {
            body["HostConfig"]["Mounts"] =
                json!([{"Type": "volume", "Source": mount["Name"], "Target": "/data"}]);
        }
        let new = self
            .create(&format!("{}_{name}", &old[..12]), &body)
            .await?;
        self.inspect(&new).await?;
        self.act("stop", old).await?;
        self.send(&format!("DELETE /containers/{old}")).await?;
        self.removed.lock().push(old.to_owned());
        self.act(&format!("rename?name={name}"), &new).await
    }

    /// `compose stop`
    pub(crate) async fn stop(&self) -> Outcome {
        for container in self.project().await {
            self.act("stop", id(&container)).await?;
        }
        Ok(())
    }

    /// `compose rm -sf SERVICE`
    pub(crate) async fn remove_service(&self, name: &str) -> Outcome {
        for container in self
            .project()
            .await
            .iter()
            .filter(|it| label(it, "service") == name)
        {
            match self.remove(id(container), "force=1").await {
                Err(error) if !error.starts_with("404") => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// `compose rm -fv`
    pub(crate) async fn remove_stopped(&self) -> Outcome {
        for container in self.project().await {
            if self.inspect(id(&container)).await?["State"]["Running"] == false {
                self.remove(id(&container), "force=1&v=1").await?;
            }
        }
        Ok(())
    }

    /// `compose down`. With services, their volumes are removed, too.
    pub(crate) async fn down(&self, with_volumes_of: &[Service]) -> Outcome {
        for container in self.project().await {
            self.act("stop", id(&container)).await?;
            self.remove(
                id(&container),
                &format!("force=1&v={}", !with_volumes_of.is_empty()),
            )
            .await?;
        }
        for volume in with_volumes_of.iter().flat_map(|it| &it.volume) {
            match self
                .send(&format!(
                    "DELETE /volumes/{}",
                    volume["Name"].as_str().unwrap()
                ))
                .await
            {
                Err(error) if !error.starts_with("404") => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
