//! Runs a command: once in the image and the networks of a service, or in one of its replicas.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::deployment::{CommandRequest, ExecRequest, LogLine, Operation, Update};
use arpanet_core::runtime::{
    Exec, ExecInput, ExecOutput, ExecSpec, LogOptions, RegistryCredentials,
};
use arpanet_core::{Error, ErrorKind, Result, Runtime, label};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::spec::ValidSpec;
use super::{
    Events, disk_limits, exists, images, intents, invalid, missing, provisions, spawn_operation,
    stopped,
};
use crate::decisions::request::ContainerRequest;
use crate::docker::{ContainerId, labels};
use crate::model::{AnyContainer, Place, Removal, ServiceId, image_labels, policy, stores_data};
use crate::services::Services;
use crate::services::creation::Created;
use crate::services::start::Inspected;
use crate::transport::{Engine, Parameters, RemovalOptions, attach};

/// The parts of input and output that wait for a slow command or caller.
const QUEUED_PARTS: usize = 16;

/// A valid request for a command.
struct Command {
    services: Arc<Services>,
    valid: ValidSpec,
    creation: ContainerRequest,
    credentials: Option<RegistryCredentials>,
    confirm_data: bool,
}

pub(super) fn begin(
    services: Arc<Services>,
    request: CommandRequest,
) -> Result<Operation<LogLine, i32>> {
    let (site, limit) = (Arc::clone(&services.site), request.timeout);
    let command = Command::new(Arc::clone(&services), request)?;
    Ok(spawn_operation(&site, |events| {
        command.with_container(move |created| async move {
            let (engine, id) = (&created.engine, created.container.id());
            start(&services, engine, id).await?;
            let mut options = LogOptions::all().follow();
            // An engine whose logging driver keeps nothing still has the exit code.
            let (result, _) = tokio::join!(
                wait_for_result(&created, limit),
                forward_lines(engine, id, created.plan.replica(), &mut options, &events)
            );
            match (result?, limit) {
                ((_, true), Some(limit)) => {
                    let (name, limit) = (created.plan.replica(), humantime::format_duration(limit));
                    let message =
                        format!("{name} was stopped, because it has not ended within {limit}");
                    Err(Error::new(ErrorKind::Timeout, message)
                        .with_hint("raise the timeout of the request"))
                }
                ((code, _), _) => Ok(code),
            }
        })
    }))
}

/// Returns when the command has started.
pub(super) async fn begin_interactive(
    services: Arc<Services>,
    request: CommandRequest,
    terminal: Option<(u16, u16)>,
) -> Result<Exec> {
    let (site, limit) = (Arc::clone(&services.site), request.timeout);
    let mut command = Command::new(Arc::clone(&services), request)?;
    let is_of_https = command.creation.settings.labels().has(label::PROXY);
    let settings = &mut command.creation.settings.json;
    // The errors of lego can contain the credentials of a DNS provider.
    if is_of_https {
        settings["HostConfig"]["LogConfig"] = json!({"Type": "none"});
    }
    for name in ["OpenStdin", "StdinOnce", "AttachStdin"] {
        settings[name] = true.into();
    }
    if let Some((columns, rows)) = terminal {
        settings["Tty"] = true.into();
        settings["HostConfig"]["ConsoleSize"] = json!([rows, columns]);
    }
    let ((to_command, input), (output, from_command)) =
        (mpsc::channel(QUEUED_PARTS), mpsc::channel(QUEUED_PARTS));
    let ((has_started, start), (end, result)) = (oneshot::channel(), oneshot::channel());
    let session = Session {
        terminal,
        limit,
        input,
        output: output.clone(),
        has_started,
    };
    site.spawn(async move {
        let result =
            Box::pin(command.with_container(|created| session.run(services, created))).await;
        if let Ok(code) = result {
            let _ = output.send(ExecOutput::Exited(code)).await;
        }
        end.send(result).is_ok()
    });
    match start.await {
        Ok(()) => Ok(Exec::new(to_command, from_command)),
        Err(_) => Err(result
            .await
            .ok()
            .and_then(Result::err)
            .unwrap_or_else(stopped)),
    }
}

impl Command {
    fn new(services: Arc<Services>, request: CommandRequest) -> Result<Self> {
        let valid = ValidSpec::new(request.spec)?;
        check_not_empty(&request.command)?;
        if request.timeout.is_some_and(|time| time.is_zero()) {
            let hint = "omit it for a command without a limit";
            return Err(invalid("the timeout cannot be 0", hint));
        }
        provisions::check_networks(&services.site, &valid)?;
        let name = format!("{}run-{:08x}", valid.prefix(), rand::random::<u32>());
        let mut settings = valid.command(&request.command);
        if let Some(time) = request.timeout {
            settings.set_label(labels::TIMEOUT, time.as_secs());
        }
        Ok(Self {
            creation: ContainerRequest::new(&name, settings, Parameters::default())?,
            credentials: request.credentials,
            confirm_data: request.confirm_data,
            services,
            valid,
        })
    }

    /// Creates the container, passes it to `run`, and removes it.
    async fn with_container<F: Future<Output = Result<i32>>>(
        self,
        run: impl FnOnce(Arc<Created>) -> F,
    ) -> Result<i32> {
        let (services, valid, mut creation) = (&self.services, &self.valid, self.creation);
        let credentials = self.credentials.as_ref();
        let image = images::provide(services, valid, credentials, || ()).await?;
        let settings = &mut creation.settings;
        if !self.confirm_data && stores_data(&settings.mounts(), settings.labels()) {
            let desired = services.inventories.desired(&valid.service());
            let is_shareable = policy::is_shareable(settings.labels()) == Ok(true);
            intents::check_image_on_data(
                &desired,
                (valid.image(), &image.latest.id),
                is_shareable,
            )?;
        }
        if let Some(limit) = disk_limits::choose(services, valid).await? {
            settings.set_label(labels::DISK_LIMIT, limit);
        }
        image_labels::distinguish_own(&mut creation.settings, image.latest.content.labels());
        if let Some(credentials) = credentials {
            services
                .images
                .keep_credentials(valid.image(), credentials, &valid.project)
                .await;
        }
        let network = provisions::hold_network(services, &creation.settings).await?;
        let create_and_run = async {
            let created =
                Arc::new(provisions::create(services, &valid.uploads(), creation, None).await?);
            let _ = created.engine.announce(&[created.container.id()]).await;
            drop(network);
            let result = run(Arc::clone(&created)).await;
            remove(services, &created).await;
            result
        };
        let result = create_and_run.await;
        provisions::release_network(services, &valid.project).await;
        result
    }
}

fn check_not_empty(command: &[String]) -> Result<()> {
    if !command.is_empty() {
        return Ok(());
    }
    let hint = "give it as a list, such as [\"rake\", \"db:migrate\"]";
    Err(invalid("the command is empty", hint))
}

pub(super) async fn start(services: &Services, engine: &Engine, id: &ContainerId) -> Result<()> {
    let inspected = engine.inspect(id).await?;
    let command = Inspected::new(&services.inventories, engine, &inspected);
    let Err(error) = command.start(&[], &Parameters::default()).await else {
        return Ok(());
    };
    // The engine's message has the causes of four further programs before this one.
    let Some((_, cause)) = error.message.split_once("exec: ") else {
        return Err(error.into());
    };
    let cause = cause.replace(": unknown", "");
    let hint = "check command and container.entrypoint; each argument is an item of its own";
    Err(invalid(format!("the command cannot start: {cause}"), hint))
}

/// Returns the exit code, and whether the command was stopped at its time limit.
pub(super) async fn wait(
    engine: &Engine,
    id: &ContainerId,
    limit: Option<Duration>,
) -> crate::error::Result<(i32, bool)> {
    if let Ok(code) = timeout(limit.unwrap_or(Duration::MAX), engine.wait(id)).await {
        return Ok((code?, false));
    }
    engine.stop(id).await?;
    Ok((engine.wait(id).await?, true))
}

/// Same as [`wait`], with an error for the caller.
async fn wait_for_result(created: &Created, limit: Option<Duration>) -> Result<(i32, bool)> {
    let result = wait(&created.engine, created.container.id(), limit);
    let context = format!("the result of {} is unknown", created.plan.replica());
    Ok(result.await.map_err(|error| error.context(context))?)
}

/// Sends the output of a container, and makes the options continue after each line.
pub(super) async fn forward_lines(
    engine: &Engine,
    id: &ContainerId,
    name: &str,
    options: &mut LogOptions,
    events: &Events<LogLine, i32>,
) -> Result<()> {
    let mut output = engine.logs(id, options).await?;
    while let Some(entry) = output.next().await? {
        options.since = (entry.time.map(|time| time + Duration::from_nanos(1))).or(options.since);
        let line = entry.into_line(name, engine.node);
        if events.send(Update::Event(line)).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// The caller's side of a command with input.
struct Session {
    terminal: Option<(u16, u16)>,
    limit: Option<Duration>,
    input: mpsc::Receiver<ExecInput>,
    output: mpsc::Sender<ExecOutput>,
    has_started: oneshot::Sender<()>,
}

impl Session {
    async fn run(self, services: Arc<Services>, created: Arc<Created>) -> Result<i32> {
        let (engine, id) = (&created.engine, created.container.id());
        let (reader, writer) = tokio::io::split(engine.attach(id).await?);
        start(&services, engine, id).await?;
        if let Some(size) = self.terminal {
            engine.resize(id, size).await;
        }
        let _ = self.has_started.send(());
        let kill_if_abandoned = async {
            engine.forward_input(id, self.input, writer).await;
            self.output.closed().await;
            let _ = engine.kill(id).await;
            pending().await
        };
        let output = attach::forward_output(reader, self.terminal.is_some(), &self.output);
        let output = engine.down.run_until_cancelled(output);
        let end = async { tokio::join!(wait_for_result(&created, self.limit), output).0 };
        tokio::select! {
            result = end => Ok(result?.0),
            never = kill_if_abandoned => never,
        }
    }
}

/// A command that still runs stays, because only the connection to its node can have failed.
async fn remove(services: &Services, created: &Created) {
    let (engine, id) = (&created.engine, created.container.id());
    if remove_with_volumes(engine, id, false).await.is_err() {
        let mut removal = Removal::new(engine.node, &created.plan.placed.key);
        (removal.with_volumes, removal.only_if_stopped) = (true, true);
        let _ = services.inventories.remove_later(removal).await;
    }
}

/// Removes the container of a command, and its anonymous volumes.
pub(super) async fn remove_with_volumes(
    engine: &Engine,
    id: &ContainerId,
    force: bool,
) -> Result<()> {
    let options = RemovalOptions {
        force,
        with_volumes: true,
        ..RemovalOptions::PLAIN
    };
    engine.remove(id, options).await?;
    let _ = engine.announce(&[id]).await;
    Ok(())
}

pub(super) async fn exec(
    services: &Services,
    service: &ServiceId,
    request: &ExecRequest,
) -> Result<Exec> {
    check_not_empty(&request.command)?;
    if !exists(services, service) {
        return Err(missing(service));
    }
    let nodes = services.site.nodes();
    let mut replicas = services.inventories.replicas_of(&nodes, service);
    let is_meant = |name: &str| request.replica.as_ref().is_none_or(|own| own == name);
    replicas.retain(|known| known.place() == Place::Current && is_meant(&known.name));
    replicas.sort_by_key(|known| known.number());
    let mut running = replicas.iter().filter(|known| known.is_running);
    let Some((known, engine)) =
        running.find_map(|known| Some((known, nodes.container(&known.id)?.0.engine.as_ref()?)))
    else {
        let (kind, message) = match request.replica.as_deref().map(Error::sanitize) {
            Some(name) if replicas.is_empty() => (
                ErrorKind::NotFound,
                format!("{service} has no replica {name}"),
            ),
            Some(name) => (
                ErrorKind::Unavailable,
                format!("{name} does not run on a reachable node"),
            ),
            None => (
                ErrorKind::Unavailable,
                format!("no replica of {service} runs on a reachable node"),
            ),
        };
        let hint = format!("GET /v1/deployments/{service} lists its replicas with their states");
        return Err(Error::new(kind, message).with_hint(hint));
    };
    let mut spec = ExecSpec::new(&request.command);
    spec.terminal = request.terminal;
    let host = services.site.cluster.on(engine.node);
    host.exec(&known.name.parse()?, &spec).await
}
