//! A single execution of a container's probe.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::prober::{HttpResponse, Prober};
use crate::runtime::{Exec, ExecOutput, ExecSpec, Probe};
use crate::{ContainerName, Error, ErrorKind, Result, Runtime};

/// Number of bytes of a command's output that are kept for the failure reason.
const MAX_OUTPUT_BYTES: usize = 1 << 10;

/// Maximum length of a failure reason in characters.
const MAX_REASON_CHARS: usize = 200;

/// A probe of one container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProbeRequest {
    pub(crate) container: ContainerName,
    pub(crate) ip: Ipv4Addr,
    /// The service's port, or 0 if it is unknown.
    pub(crate) port: u16,
    pub(crate) probe: Probe,
    pub(crate) timeout: Duration,
}

impl ProbeRequest {
    /// Runs the probe and returns the reason if it fails.
    pub(crate) async fn run(
        self,
        prober: Option<Arc<dyn Prober>>,
        runtime: Option<Arc<dyn Runtime>>,
    ) -> Result<(), String> {
        let result = timeout(self.timeout, self.probe(prober, runtime)).await;
        let why = match result {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => truncate(&error.message_with_causes(), MAX_REASON_CHARS),
            Err(_) => format!("no response within {:?}", self.timeout),
        };
        let probe: String = truncate(&self.probe.to_string(), MAX_REASON_CHARS / 2);
        Err(format!("{probe}: {why}"))
    }

    async fn probe(
        &self,
        prober: Option<Arc<dyn Prober>>,
        runtime: Option<Arc<dyn Runtime>>,
    ) -> Result<()> {
        match &self.probe {
            Probe::Http { port, path } => {
                let response = require_prober(prober)?
                    .get(self.target(*port)?, path)
                    .await?;
                check_status(&response)
            }
            Probe::Tcp { port } => require_prober(prober)?.connect(self.target(*port)?).await,
            Probe::Command { command } => {
                let runtime = runtime.ok_or_else(|| unsupported("this node has no runtime"))?;
                let spec = ExecSpec::new(["sh", "-c", command]);
                wait_for_command(runtime.exec(&self.container, &spec).await?).await
            }
        }
    }

    fn target(&self, port: Option<u16>) -> Result<SocketAddrV4> {
        match port.unwrap_or(self.port) {
            0 => Err(Error::new(ErrorKind::InvalidInput, "no port is known")),
            port => Ok(SocketAddrV4::new(self.ip, port)),
        }
    }
}

fn unsupported(message: &str) -> Error {
    Error::new(ErrorKind::Unsupported, message)
}

fn require_prober(prober: Option<Arc<dyn Prober>>) -> Result<Arc<dyn Prober>> {
    prober.ok_or_else(|| unsupported("this node has no prober"))
}

fn check_status(response: &HttpResponse) -> Result<()> {
    if (200..300).contains(&response.status) {
        return Ok(());
    }
    Err(failure(
        format!("status {}", response.status),
        &response.body,
    ))
}

/// Waits for a command to exit. Reads all of its output, because a full channel would block the command.
async fn wait_for_command(exec: Exec) -> Result<()> {
    // Closes the standard input. The receiver stays open, because dropping both ends kills the command.
    let Exec { input, mut output } = exec;
    drop(input);
    let mut output_start = Vec::new();
    while let Some(chunk) = output.recv().await {
        match chunk {
            ExecOutput::Output(chunk) => {
                let room = MAX_OUTPUT_BYTES.saturating_sub(output_start.len());
                output_start.extend(chunk.bytes.iter().take(room));
            }
            ExecOutput::Exited(0) => return Ok(()),
            ExecOutput::Exited(code) => {
                return Err(failure(format!("exit code {code}"), &output_start));
            }
        }
    }
    let message = "the command ended without an exit code";
    Err(Error::new(ErrorKind::Unavailable, message))
}

/// Describes a failed probe by its status and the first non-empty line of its output.
fn failure(status: String, output: &[u8]) -> Error {
    let text = String::from_utf8_lossy(output);
    let message = match text.lines().map(str::trim).find(|line| !line.is_empty()) {
        Some(line) => format!("{status}: {}", truncate(line, MAX_REASON_CHARS)),
        None => status,
    };
    Error::new(ErrorKind::Unavailable, message)
}

/// Replaces control characters and limits the length.
fn truncate(text: &str, limit: usize) -> String {
    let mut plain = text.chars().map(|letter| match letter {
        letter if letter.is_control() => ' ',
        letter => letter,
    });
    let mut short: String = plain.by_ref().take(limit).collect();
    if plain.next().is_some() {
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::runtime::{Output, OutputStream};

    #[test]
    fn passes_2xx_only_and_reports_other_responses() {
        for status in [200, 204, 299] {
            check_status(&HttpResponse::new(status, "")).unwrap();
        }
        for (status, body, expected) in [
            (301, "", "status 301"),
            (404, "\n\nnothing here\nat all", "status 404: nothing here"),
            (503, "no\u{1b}[31m database", "status 503: no [31m database"),
        ] {
            let error = check_status(&HttpResponse::new(status, body)).unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
        let long = check_status(&HttpResponse::new(500, "x".repeat(10_000))).unwrap_err();
        assert!(long.to_string().chars().count() < 250, "{long}");
    }

    #[tokio::test]
    async fn passes_commands_by_exit_code_and_limits_their_output() {
        for (code, expected) in [(0, None), (3, Some("exit code 3: gone"))] {
            let (input, _commands) = mpsc::channel(1);
            let (results, output) = mpsc::channel(1);
            let writer = tokio::spawn(async move {
                let chunk = |text: &str| {
                    let bytes = bytes::Bytes::copy_from_slice(text.as_bytes());
                    ExecOutput::Output(Output::new(OutputStream::Stdout, bytes))
                };
                results.send(chunk("\ngone\n")).await.unwrap();
                for _ in 0..1_000 {
                    results.send(chunk(&"x".repeat(10_000))).await.unwrap();
                }
                results.send(ExecOutput::Exited(code)).await.unwrap();
            });
            let result = wait_for_command(Exec::new(input, output)).await;
            writer.await.unwrap();
            let result = result.err().map(|error| error.to_string());
            assert_eq!(result.as_deref(), expected);
        }
    }
}
