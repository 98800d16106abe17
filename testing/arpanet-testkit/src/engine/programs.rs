//! What the containers of the fake engine do after their start, and their output.

use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use serde_json::{Value, json};

use super::routes::{Request, text, texts};
use super::{Container, File};
use crate::simulation::TestImage;

pub(super) const STDOUT: u8 = 1;
const STDERR: u8 = 2;

#[derive(Debug, Clone)]
pub(super) struct LogLine {
    time: SystemTime,
    stream: u8,
    text: String,
}

impl LogLine {
    /// Without a terminal, a line has a header with its stream and its length.
    pub(super) fn frame(&self, prefix: &str, has_terminal: bool) -> Bytes {
        let payload = format!("{prefix}{}\n", self.text);
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let header = [[self.stream, 0, 0, 0], length].concat();
        [
            if has_terminal { &[] } else { &header[..] },
            payload.as_bytes(),
        ]
        .concat()
        .into()
    }
}

/// Returns the statistics of any container: a tenth of one processor, and 32 MiB.
pub(super) fn usage() -> Value {
    let sample = |time: u64| json!({"cpu_usage": {"total_usage": time}, "system_cpu_usage": 20 * time, "online_cpus": 2});
    json!({"precpu_stats": sample(1), "cpu_stats": sample(2), "memory_stats": {"usage": 40 << 20, "stats": {"inactive_file": 8 << 20}}})
}

impl Container {
    pub(super) fn write(&mut self, stream: u8, text: impl Into<String>) {
        let (time, text) = (SystemTime::now(), text.into());
        self.log.push(LogLine { time, stream, text });
    }

    /// Adds a line to its standard output. A request that already follows its log does not get that.
    pub fn print(&mut self, text: &str) {
        self.write(STDOUT, text);
    }

    /// Runs the program of a container that has just started. Returns its exit code, unless it keeps running.
    pub(super) fn run(&mut self) -> Option<i64> {
        let image = text(&self.body["Image"]).to_owned();
        let is_one_off = self.body["Labels"]["com.docker.compose.oneoff"] == "True";
        self.is_starting = matches!(
            self.behaviour,
            Some(TestImage::Slow(_) | TestImage::NeverReady)
        );
        if self.behaviour.is_some() && !is_one_off {
            self.write(STDOUT, format!("{image} is starting"));
        }
        if self.behaviour == Some(TestImage::Crashing) {
            self.write(STDERR, format!("{image} has crashed"));
            return Some(1);
        }
        if self.behaviour == Some(TestImage::OutOfMemory) {
            return Some(137);
        }
        let script = texts(&self.body["Cmd"]).pop().unwrap_or_default();
        let is_command = is_one_off && self.behaviour.is_some();
        let waits = script.contains("sleep ")
            || (self.body["OpenStdin"] == true && ["sh", "cat"].contains(&&*script));
        self.run_script(&script)
            .or((is_command && !waits).then_some(0))
    }

    /// Returns the exit code if the script has one.
    pub(super) fn run_script(&mut self, script: &str) -> Option<i64> {
        for command in script.split([';', '\n']) {
            match command.trim().split_once(' ') {
                Some(("exit", code)) => return Some(code.parse().unwrap_or(2)),
                Some(("echo", words)) => match words.strip_suffix(" >&2") {
                    Some(words) => self.write(STDERR, words),
                    None => self.write(STDOUT, words),
                },
                Some(("cat", path)) => match self.files.get(Path::new(path)).cloned() {
                    Some(File::Text(content)) => {
                        content.lines().for_each(|line| self.write(STDOUT, line))
                    }
                    _ => self.write(STDERR, format!("cat: {path} does not exist")),
                },
                _ => {}
            }
        }
        None
    }

    /// Returns the exit code as soon as the container does not run.
    fn wait(&self) -> impl Future<Output = i64> + use<> {
        let mut exit = self.exit.subscribe();
        async move {
            exit.wait_for(Option::is_some)
                .await
                .map_or(137, |code| code.unwrap())
        }
    }

    pub(super) fn stream_exit(&self) -> BoxStream<'static, Bytes> {
        let result = |code| json!({"StatusCode": code}).to_string().into();
        self.wait().map(result).into_stream().boxed()
    }

    /// A container writes only at its start, so `follow` just delays the end.
    pub(super) fn stream_log(&self, request: &Request) -> BoxStream<'static, Bytes> {
        let since = request.query.get("since").map_or(Duration::ZERO, |time| {
            let (seconds, nanoseconds) = time.split_once('.').unwrap_or((time, "0"));
            Duration::new(seconds.parse().unwrap(), nanoseconds.parse().unwrap())
        });
        let tail = request
            .query
            .get("tail")
            .and_then(|lines| lines.parse().ok());
        let lines = &self.log[self.log.len().saturating_sub(tail.unwrap_or(usize::MAX))..];
        let lines = lines
            .iter()
            .filter(|line| line.time >= SystemTime::UNIX_EPOCH + since);
        let frames = Vec::from_iter(lines.map(|line| {
            let time = format!("{} ", humantime::format_rfc3339_nanos(line.time));
            let time = if request.is_true("timestamps") {
                &time
            } else {
                ""
            };
            line.frame(time, self.body["Tty"] == true)
        }));
        let end = request.is_true("follow").then(|| self.wait());
        let end = stream::iter(end).filter_map(|exit| exit.map(|_| None));
        stream::iter(frames).chain(end).boxed()
    }
}
