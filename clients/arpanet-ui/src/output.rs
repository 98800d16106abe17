//! The parts of the logs and the requests of a project that the page shows.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arpanet_client::NodeClient;
use arpanet_core::Result;
use arpanet_core::deployment::{
    HttpRequest, LogEvent, LogGap, LogLine, LogSearch, PastVersion, RequestEvent, RequestSearch,
};
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The lines of each container that the page requests.
pub(crate) const LOG_TAIL_LINES: usize = 200;
/// The limits for the lines of all containers together.
const MAX_LINES: usize = 1000;
const MAX_LINE_BYTES: usize = 4000;
const MAX_REQUESTS: usize = 20;
/// The page repeats its search, which would otherwise read all stored requests to find a rare status.
const REQUEST_PERIOD: Duration = Duration::from_hours(1);

/// Selects a part of the log of a project or a service. Times are seconds since 1970.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogSelection {
    failed: bool,
    since: Option<u32>,
    until: Option<u32>,
    revision: Option<u64>,
    replica: Option<String>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct ServiceLog {
    lines: VecDeque<LogLine>,
    /// The number of earlier lines that have exceeded the limit.
    omitted: usize,
    gaps: Vec<LogGap>,
}

impl ServiceLog {
    pub(crate) async fn fetch(
        agent: &NodeClient,
        name: &str,
        selection: LogSelection,
    ) -> Result<Self> {
        let to_time = |seconds: u32| UNIX_EPOCH + Duration::from_secs(seconds.into());
        let mut search = LogSearch::default();
        search.tail = Some(LOG_TAIL_LINES);
        search.version = selection.failed.then_some(PastVersion::Failed);
        (search.since, search.until) = (selection.since.map(to_time), selection.until.map(to_time));
        (search.revision, search.replica) = (selection.revision, selection.replica);
        let mut events = agent.deployments().search_logs(name, &search).await?;
        let mut log = Self::default();
        while let Some(event) = events.try_next().await? {
            match event {
                LogEvent::Line(line) => log.add(line),
                LogEvent::Gap(gap) => log.gaps.push(gap),
            }
        }
        Ok(log)
    }

    fn add(&mut self, mut line: LogLine) {
        if line.text.len() > MAX_LINE_BYTES {
            line.text = format!(
                "{}…",
                &line.text[..line.text.floor_char_boundary(MAX_LINE_BYTES)]
            );
        }
        if self.lines.len() == MAX_LINES {
            self.lines.pop_front();
            self.omitted += 1;
        }
        self.lines.push_back(line);
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct RequestSelection {
    /// Such as `5xx`.
    status: Option<String>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct RecentRequests {
    requests: Vec<Value>,
    gaps: Vec<LogGap>,
}

impl RecentRequests {
    pub(crate) async fn fetch(
        agent: &NodeClient,
        project: &str,
        selection: RequestSelection,
    ) -> Result<Self> {
        let mut search = RequestSearch::default();
        search.tail = Some(MAX_REQUESTS);
        search.since = Some(SystemTime::now() - REQUEST_PERIOD);
        search.status = selection.status.map(|text| text.parse()).transpose()?;
        let mut events = agent
            .deployments()
            .search_requests(project, &search)
            .await?;
        let mut recent = Self::default();
        while let Some(event) = events.try_next().await? {
            match event {
                RequestEvent::Request(request) => recent.requests.push(without_client(&request)),
                RequestEvent::Gap(gap) => recent.gaps.push(gap),
            }
        }
        Ok(recent)
    }
}

/// The address of a client is personal data, which the page does not need.
fn without_client(request: &HttpRequest) -> Value {
    let fields = [
        "time",
        "service",
        "method",
        "host",
        "path",
        "status",
        "duration_ms",
        "error",
    ];
    let mut all = json!(request);
    Value::from_iter(fields.map(|name| (name, all[name].take())))
}
