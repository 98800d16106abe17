//! Searches the logs of a service or a project: the [`selection`] asks all nodes which logs they have, and the [`merge`] reads them.

mod merge;
mod selection;

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::deployment::{LogEvent, LogLine, LogSearch, PastVersion};
use arpanet_core::runtime::LogOptions;
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use tokio::sync::mpsc;

use self::merge::Merge;
use self::selection::Selection;
use super::{invalid, stopped};
use crate::model::ServiceId;
use crate::services::Services;
use crate::services::logs::lines::Filter;
use crate::services::logs::{Scope, excerpts};

/// The lines that wait for a slow reader.
const QUEUED_LINES: usize = 256;

/// A valid search.
struct Search {
    services: Arc<Services>,
    scope: Scope,
    options: LogSearch,
    /// Whether it reads only existing containers, and reports their gaps as their lines, as the call `logs` does.
    is_current: bool,
}

pub(super) async fn search(
    services: Arc<Services>,
    scope: Scope,
    options: LogSearch,
) -> Result<BoxStream<'static, Result<LogEvent>>> {
    check(&scope, &options)?;
    Search {
        services,
        scope,
        options,
        is_current: false,
    }
    .start()
    .await
}

fn check(scope: &Scope, options: &LogSearch) -> Result<()> {
    Filter::new(options)?;
    let selects_version = options.version.is_some() || options.revision.is_some();
    if options
        .since
        .zip(options.until)
        .is_some_and(|(since, until)| since > until)
    {
        Err(invalid(
            "the search ends before it begins",
            "give since the earlier time, and until the later one",
        ))
    } else if options.follow && (options.until.is_some() || selects_version) {
        Err(invalid(
            "a search with an end or a version cannot follow new lines",
            "omit follow",
        ))
    } else if (options.revision.is_some() || options.version == Some(PastVersion::Previous))
        && scope.service().is_none()
    {
        Err(invalid(
            "only a service has revisions",
            "use PROJECT/SERVICE, such as shop/web",
        ))
    } else {
        Ok(())
    }
}

impl Search {
    async fn start(self) -> Result<BoxStream<'static, Result<LogEvent>>> {
        let last_removal = self.last_removal(true);
        let selection = Selection::new(&self).await?;
        let (site, (events, mut receiver)) =
            (Arc::clone(&self.services.site), mpsc::channel(QUEUED_LINES));
        site.spawn(async move {
            let merge = Merge::new(&self, &events, last_removal);
            tokio::select! {
                () = merge.run(selection) => {}
                () = events.closed() => {}
            }
        });
        // The caller must be able to tell the end of its node from that of the output.
        let has_stopped = site.stopped.clone();
        let end = async move { has_stopped.is_cancelled().then(|| Err(stopped())) };
        let events = stream::poll_fn(move |context| receiver.poll_recv(context));
        Ok(events
            .map(Ok)
            .chain(end.map(stream::iter).flatten_stream())
            .boxed())
    }
}

fn only_lines(events: BoxStream<'static, Result<LogEvent>>) -> BoxStream<'static, Result<LogLine>> {
    let line = |event| match event {
        LogEvent::Line(line) => ready(Ok(Some(line))),
        LogEvent::Gap(_) => ready(Ok(None)),
    };
    events.try_filter_map(line).boxed()
}

/// Returns the output of a service's existing containers.
pub(super) async fn current(
    services: Arc<Services>,
    service: &ServiceId,
    request: LogOptions,
) -> Result<BoxStream<'static, Result<LogLine>>> {
    let (scope, mut options) = (Scope(service.to_string()), LogSearch::default());
    (options.tail, options.follow, options.since) = (request.tail, request.follow, request.since);
    let search = Search {
        services,
        scope,
        options,
        is_current: true,
    };
    search.start().await.map(only_lines)
}

/// Returns the end of the log of each replica of a version, by replicas.
pub(super) async fn past(
    services: Arc<Services>,
    service: &ServiceId,
    version: PastVersion,
) -> Result<Vec<LogLine>> {
    let mut options = LogSearch::default();
    (options.version, options.tail) = (Some(version), Some(PastVersion::MAX_LOG_LINES));
    let mut lines = only_lines(search(services, Scope(service.to_string()), options).await?);
    let mut by_replica = BTreeMap::<_, Vec<_>>::new();
    while let Some(line) = lines.try_next().await? {
        let own = by_replica
            .entry((line.replica.len(), line.replica.clone()))
            .or_default();
        own.push(line);
        excerpts::limit_bytes(own);
    }
    Ok(by_replica.into_values().flatten().collect())
}
