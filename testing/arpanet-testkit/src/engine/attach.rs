//! The standard streams of a container whose command is `sh` or `cat`.

use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::FakeEngine;
use super::programs::STDOUT;
use super::routes::texts;

/// The interval at which a connection without input looks for the start and the end of its container.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn serve(engine: &FakeEngine, id: String, upgrade: OnUpgrade) {
    let (engine, power) = (engine.clone(), engine.state().power.clone());
    tokio::spawn(power.run_until_cancelled_owned(async move {
        let (reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.ok()?));
        let (mut lines, mut sent) = (BufReader::new(reader).lines(), 0);
        loop {
            let input = timeout(POLL_INTERVAL, lines.next_line()).await.ok();
            let (frames, has_ended) = {
                let mut state = engine.state();
                let container = state.containers.get_mut(&id)?;
                let program = texts(&container.body["Cmd"]).pop().unwrap_or_default();
                let code = match input.filter(|_| container.is_running()) {
                    Some(Ok(Some(line))) if program == "sh" => container.run_script(&line),
                    Some(Ok(Some(line))) => {
                        container.write(STDOUT, line);
                        None
                    }
                    Some(_) if ["sh", "cat"].contains(&&*program) => Some(0),
                    _ => None,
                };
                let new = container.log[sent..].iter();
                let frames =
                    Vec::from_iter(new.map(|line| line.frame("", container.body["Tty"] == true)));
                let has_ended = code.is_some() || container.state == "exited";
                code.inspect(|code| state.exit(&id, *code));
                (frames, has_ended)
            };
            sent += frames.len();
            writer.write_all(&frames.concat()).await.ok()?;
            if has_ended {
                return Some(());
            }
            // At the end of the input, a read does not wait.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }));
}
