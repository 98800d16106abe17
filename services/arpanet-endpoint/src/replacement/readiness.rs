//! Waits until a successor is ready, on its own node, or explains why it is not.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::health::ContainerHealth;
use arpanet_core::ingress::IngressPort;
use arpanet_core::replacement::parse_addresses;
use arpanet_core::runtime::{Exec, ExecOutput, ExecSpec};
use arpanet_core::{AppAddr, ContainerName, Error, label};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::member::{Generation, Member};
use super::sockets::Sockets;
use super::{addresses, peer_request};
use crate::containers::has_address;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::request::ApiRequest;
use crate::response::{self, Response, read_body};

/// The start period of the engine's check is added.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// Docker's default for one run of a check.
const DEFAULT_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a container without a check or a port must run.
const MIN_UPTIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_OUTPUT_BYTES: usize = 2_000;
const LOG_LINES: usize = 15;

/// Reads the label `arpanet.update.timeout`.
///
/// # Errors
/// 400 for an invalid value.
pub(crate) fn parse_timeout(all: &Value) -> ApiResult<Option<Duration>> {
    let (name, text) = (label::UPDATE_TIMEOUT, all[label::UPDATE_TIMEOUT].text());
    let text = text.trim().trim_matches(['"', '\'']);
    let parsed = (!text.is_empty()).then(|| label::parse_duration(text));
    let invalid = |error: Error| error.context(format!("{text:?} is not a valid value of {name}"));
    Ok(parsed.transpose().map_err(invalid)?)
}

/// Waits until a started container is ready, and gives it the traffic of its `former` addresses, too. `earlier` runs the previous version.
///
/// The inner error is the end of a sentence about the container.
pub(super) async fn verify(
    context: &Context,
    engine: &Engine,
    member: &Member,
    earlier: Option<&Member>,
    former: &[AppAddr],
) -> ApiResult<Result<(), String>> {
    let mut request = peer_request("verify").param("container", &member.id);
    if let Some(earlier) = earlier
        && let Some(engine) = context.nodes().engine(earlier.node)
        && let Ok(ports) = engine
            .json(peer_request("listeners").param("container", &earlier.id))
            .await
    {
        request = request.param("listeners", ports);
    }
    engine
        .typed(request.param("former", addresses::to_text(former)))
        .await
}

/// Same as [`verify`], for a started container without a running predecessor. The inner error ends with the last lines of its log.
pub(crate) async fn wait_until_ready(
    context: &Context,
    engine: &Engine,
    id: &str,
) -> ApiResult<Result<(), String>> {
    let member = Member::from_live(engine.node, &engine.inspect(id).await?);
    match verify(context, engine, &member, None, &member.former_addresses).await? {
        Ok(()) => Ok(Ok(())),
        Err(cause) => Ok(Err(cause + &last_lines(engine, id).await)),
    }
}

pub(super) async fn respond(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let inspected = context
        .local
        .inspect(request.query.get("container"))
        .await?;
    let candidate = Candidate {
        context,
        name: inspected["Name"].text().trim_start_matches('/').parse()?,
        inspected: &inspected,
        earlier_ports: serde_json::from_str(request.query.get("listeners")).unwrap_or_default(),
        obstacle: Mutex::new("it has no address in the cluster".to_owned()),
    };
    let verdict = candidate.wait().await?;
    if verdict.is_ok() {
        let former = Vec::from_iter(parse_addresses(request.query.get("former")));
        context.cluster.mark_ready(&candidate.name, &former).await?;
    }
    Ok(response::ok(&json!(verdict)))
}

/// Whether an inspected container has passed its health check in a deploy, although its engine has not run the check yet.
pub(crate) async fn is_marked_ready(engine: &Engine, inspected: &Value) -> bool {
    let request = peer_request("ready").param("container", inspected["Id"].text());
    inspected["State"]["Health"]["Status"] == "starting"
        && Generation::of(&inspected["Config"]["Labels"]).is_some()
        && engine.typed(request).await.unwrap_or_default()
}

pub(super) fn respond_with_mark(context: &Context, request: &ApiRequest) -> Response {
    let id = request.query.get("container");
    response::ok(&context.cluster.is_marked_ready(id).into())
}

/// A started container of this node.
struct Candidate<'a> {
    context: &'a Context,
    name: ContainerName,
    inspected: &'a Value,
    /// The ports at which the previous version listens.
    earlier_ports: BTreeSet<u16>,
    /// Why it is not ready yet.
    obstacle: Mutex<String>,
}

impl Candidate<'_> {
    async fn wait(&self) -> ApiResult<Result<(), String>> {
        let config = &self.inspected["Config"];
        let default = DEFAULT_TIMEOUT + duration(&config["Healthcheck"]["StartPeriod"]);
        let limit = parse_timeout(&config["Labels"])
            .ok()
            .flatten()
            .unwrap_or(default);
        let verdict = tokio::select! {
            biased;
            failure = self.wait_for_failure() => Err(failure?),
            verdict = self.pass_checks() => verdict,
            () = sleep(limit) => Err(format!(
                "has not become ready within {} (the label {} sets this time): {}",
                humantime::format_duration(limit),
                label::UPDATE_TIMEOUT,
                self.obstacle.lock()
            )),
        };
        Ok(verdict)
    }

    async fn wait_for_failure(&self) -> ApiResult<String> {
        loop {
            let current = self
                .context
                .local
                .inspect(self.inspected["Id"].text())
                .await?;
            if let Some(failure) = failure(&current) {
                return Ok(failure);
            } else if current["State"]["StartedAt"] != self.inspected["State"]["StartedAt"] {
                return Ok("has exited, and was restarted".to_owned());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn pass_checks(&self) -> Result<(), String> {
        let has_own_check = loop {
            match self.context.cluster.check_result(&self.name) {
                Some(ContainerHealth::Failing { why }) => {
                    return Err(format!("fails its health check: {why}"));
                }
                Some(ContainerHealth::Starting { why: Some(why) }) => {
                    *self.obstacle.lock() = format!("its health check fails: {why}");
                }
                Some(ContainerHealth::Starting { .. })
                    if !has_address(self.context, self.inspected, &self.inspected["Config"]) =>
                {
                    break false;
                }
                Some(ContainerHealth::Starting { .. }) => {}
                result => break result.is_some(),
            }
            sleep(POLL_INTERVAL).await;
        };
        match check_command(&self.inspected["Config"]) {
            Some(command) => self.pass_engine_check(&ExecSpec::new(command)).await,
            None if has_own_check => {}
            None => self.accept_connections().await,
        }
        Ok(())
    }

    /// Runs the engine's check at short intervals. The engine itself first runs it after a whole interval, which is 30 s by default.
    async fn pass_engine_check(&self, command: &ExecSpec) {
        let limit = Some(duration(
            &self.inspected["Config"]["Healthcheck"]["Timeout"],
        ));
        let limit = limit
            .filter(|it| !it.is_zero())
            .unwrap_or(DEFAULT_CHECK_TIMEOUT);
        let started = Instant::now();
        *self.obstacle.lock() = "its health check does not end".to_owned();
        loop {
            *self.obstacle.lock() = match timeout(limit, self.run(command)).await {
                Ok(Ok((0, _))) => return,
                Ok(Ok((code, output))) => {
                    format!("its health check exits with code {code}{}", quote(&output))
                }
                Ok(Err(error)) => format!("its health check could not run: {error}"),
                Err(_) => format!("its health check does not end within {limit:?}"),
            };
            sleep((started.elapsed() / 10).clamp(POLL_INTERVAL, MAX_CHECK_INTERVAL)).await;
        }
    }

    /// Returns the exit code and the start of the output.
    async fn run(&self, command: &ExecSpec) -> Result<(i32, Vec<u8>), Error> {
        let runtime = self.context.cluster.runtime()?;
        let Exec {
            input, mut output, ..
        } = runtime.exec(&self.name, command).await?;
        let mut text = Vec::new();
        drop(input);
        loop {
            match output.recv().await {
                Some(ExecOutput::Output(chunk)) => {
                    text.extend(chunk.bytes.iter().take(MAX_OUTPUT_BYTES - text.len()));
                }
                Some(ExecOutput::Exited(code)) => return Ok((code, text)),
                _ => return Ok((-1, text)),
            }
        }
    }

    async fn accept_connections(&self) {
        let (ports, started) = (
            expected_ports(self.inspected, &self.earlier_ports),
            Instant::now(),
        );
        loop {
            let sockets = Sockets::of(self.context, self.inspected).await;
            let obstacle = match sockets.map(|it| it.listening) {
                Some(listening) if !ports.is_empty() => {
                    let missing = ports.difference(&listening);
                    let mut missing = missing.filter(|it| {
                        self.earlier_ports.contains(it) || ports.is_disjoint(&listening)
                    });
                    (missing.next())
                        .map(|port| format!("it accepts no connections at the port {port}"))
                }
                Some(listening) if listening.is_empty() && !self.earlier_ports.is_empty() => {
                    Some("it accepts no connections, unlike its predecessor".to_owned())
                }
                _ => (started.elapsed() < MIN_UPTIME).then(|| {
                    format!("it has neither a check nor a port, and must run for {MIN_UPTIME:?}")
                }),
            };
            match obstacle {
                Some(obstacle) => *self.obstacle.lock() = obstacle,
                None => return,
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn duration(nanoseconds: &Value) -> Duration {
    Duration::from_nanos(nanoseconds.as_u64().unwrap_or_default())
}

/// Returns the command of the engine's health check.
fn check_command(config: &Value) -> Option<Vec<&str>> {
    let (kind, words) = config["Healthcheck"]["Test"].items().split_first()?;
    let shell = match (kind.text(), config["Shell"].items()) {
        ("CMD", _) => Vec::new(),
        ("CMD-SHELL", []) => vec!["/bin/sh", "-c"],
        ("CMD-SHELL", shell) => shell.iter().map(Json::text).collect(),
        _ => return None,
    };
    Some([shell, words.iter().map(Json::text).collect()].concat())
}

/// Returns the TCP ports that a container's settings name. Those of `EXPOSE` count only if its predecessor uses them.
fn expected_ports(inspected: &Value, earlier: &BTreeSet<u16>) -> BTreeSet<u16> {
    let all = &inspected["Config"]["Labels"];
    let tcp_ports = |object: &Value| {
        let keys = object.entries().map(|it| it.0.trim_end_matches("/tcp"));
        BTreeSet::from_iter(keys.flat_map(str::parse::<u16>))
    };
    let settings = all
        .entries()
        .map(|(name, it)| (name.clone(), it.text().to_owned()));
    let config = label::parse(&settings.collect(), None);
    let published = config.published.iter().flat_map(|it| &it.ports);
    let public = config
        .ingress
        .iter()
        .copied()
        .chain(published.map(|it| IngressPort::from(*it)));
    let public = public
        .filter(|it| !it.public().is_udp())
        .map(IngressPort::container_port);
    let mut named = BTreeSet::from_iter(public.chain(config.service.map(|it| it.port)));
    named.remove(&0);
    match named.is_empty() {
        true => &tcp_ports(&inspected["Config"]["ExposedPorts"]) & earlier,
        false => named,
    }
}

/// Returns why an inspected container cannot become ready any more, as the end of a sentence about it.
pub(super) fn failure(inspected: &Value) -> Option<String> {
    let state = &inspected["State"];
    if state["Status"] != "running" && state["OOMKilled"] == true {
        Some("has run out of memory".to_owned())
    } else if state["Status"] == "paused" {
        Some("is paused".to_owned())
    } else if state["Status"] != "running" {
        Some(format!("has exited with code {}", state["ExitCode"]))
    } else if state["Health"]["Status"] == "unhealthy" {
        let last = state["Health"]["Log"]
            .items()
            .last()
            .unwrap_or(&Value::Null);
        Some(format!(
            "fails its health check{}",
            quote(last["Output"].text().as_bytes())
        ))
    } else {
        None
    }
}

/// Returns the output of a check as an addition to a sentence.
fn quote(output: &[u8]) -> String {
    match printable(output).trim() {
        "" => String::new(),
        text => format!(", and prints: {text}"),
    }
}

/// Returns the end of an output. Control characters would reach the terminal of a client.
fn printable(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(&output[output.len().saturating_sub(MAX_OUTPUT_BYTES)..]);
    text.replace(
        |it: char| it.is_control() && !['\n', '\t'].contains(&it),
        "",
    )
}

/// Returns the end of a container's log as an addition to a message. It is empty if the engine has none.
pub(super) async fn last_lines(engine: &Engine, id: &str) -> String {
    let request = ApiRequest::get(format!("/containers/{id}/logs")).param("tail", LOG_LINES);
    let read = async {
        let response = engine
            .call(request.param("stdout", true).param("stderr", true))
            .await?;
        read_body(response.into_body())
            .await
            .map_err(|it| ApiError::internal(it.to_string()))
    };
    let (body, mut text) = (read.await.unwrap_or_default(), Vec::new());
    let mut rest = &body[..];
    // Without a terminal, each line has a header with its stream and its length.
    while let [0..=2, 0, 0, 0, a, b, c, d, frames @ ..] = rest {
        let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize;
        let line;
        (line, rest) = frames.split_at(length.min(frames.len()));
        text.extend(line);
    }
    match printable(&[&text, rest].concat()).trim_end() {
        "" => String::new(),
        lines => format!("\nThe last lines of its log:\n{lines}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expects_an_exposed_port_only_without_others_and_if_the_predecessor_uses_it() {
        let ports = |all: Value, earlier: &[u16]| {
            let exposed = json!({"80/tcp": {}, "443/tcp": {}, "53/udp": {}});
            let inspected = json!({"Config": {"Labels": all, "ExposedPorts": exposed}});
            Vec::from_iter(expected_ports(
                &inspected,
                &earlier.iter().copied().collect(),
            ))
        };
        assert_eq!(ports(json!({}), &[53, 80, 9000]), [80]);
        assert_eq!(ports(json!({label::SERVICE: "web"}), &[]), [0; 0]);
        let named =
            json!({label::INGRESS: "8080:81,53/udp", label::SERVICE: "web", label::PORT: "82"});
        assert_eq!(ports(named, &[80]), [81, 82]);
    }
}
