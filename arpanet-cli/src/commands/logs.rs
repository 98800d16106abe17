//! `arpanet2 logs NAME`

mod requests;
mod search;
mod service;

use std::time::{Duration, SystemTime};

use arpanet_client::stdio_frames::{self, StdioFrameKind};
use arpanet_client::{LogQuery, NodeClient};
use arpanet_core::application::ApplicationService;
use arpanet_core::deployment::{LogSearch, PastVersion, StatusFilter};
use arpanet_core::roster::NodeRef;
use arpanet_core::{ContainerName, Error, ErrorKind, NodeAddr, Result, ServiceName};
use clap::Args;

use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::output::{print_message, write_bytes};
use crate::service_lookup::{self, ContainerOrService};
use crate::{container_lookup, node_lookup};

/// The clock of another host can be ahead by this time.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(5);

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Print only the last lines of each replica, or the last requests of all
    #[arg(long, value_name = "LINES", value_parser = parse_tail)]
    tail: Option<usize>,
    /// Continue with new output
    #[arg(short, long)]
    follow: bool,
    /// Print only the lines from this time on: an age such as 90s, 2h or 3d, a local time such as "2027-01-04 12:00", or 2027-01-04T12:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<SystemTime>,
    /// In a project, print only the lines up to this time, in the same forms
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<SystemTime>,
    /// In a project, print only the lines that match a regular expression. With (?i) at its start, it ignores case
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// In a project, begin each line with its time, in UTC
    #[arg(short, long)]
    timestamps: bool,
    /// Only this node, by name or address. For a container, the default is this node, or else the only node that has it
    #[arg(long)]
    node: Option<NodeRef>,
    /// Print the output of all containers of a service instead, such as web or shop/web. Each line starts with its node and container
    #[arg(long, conflicts_with = "name", value_parser = parse_service)]
    service: Option<String>,
    /// For a service, print only the output of the revision before the current one
    #[arg(long, conflicts_with_all = ["follow", "failed"])]
    previous: bool,
    /// For a service or a project, print only the output of the last version that has failed in its deploy, or has crashed
    #[arg(long, conflicts_with = "follow")]
    failed: bool,
    /// For a service or a project, print the requests for its URLs instead: time, client, method, path, status and duration
    #[arg(long, conflicts_with_all = ["previous", "failed"])]
    requests: bool,
    /// Print only the requests with these statuses, such as 5xx or 401,403
    #[arg(long, requires = "requests")]
    status: Option<StatusFilter>,
    /// A container, a service such as shop/web, or a project. The last two include the containers that the cluster has removed
    #[arg(required_unless_present = "service")]
    name: Option<ContainerOrService>,
}

impl LogsArgs {
    fn tail(&self) -> Option<usize> {
        self.tail.filter(|lines| *lines < usize::MAX)
    }

    fn search(&self, node: Option<NodeAddr>) -> LogSearch {
        let mut search = LogSearch::default();
        (search.since, search.until, search.node) = (self.since, self.until, node);
        (search.grep, search.tail, search.follow) = (self.grep.clone(), self.tail(), self.follow);
        search.version = (self.previous.then_some(PastVersion::Previous))
            .or(self.failed.then_some(PastVersion::Failed));
        search
    }

    /// Returns `None` if an option needs a search, which only the containers of projects have.
    fn query(&self) -> Option<LogQuery> {
        let mut query = LogQuery::default();
        (query.tail, query.follow, query.since_time) = (self.tail(), self.follow, self.since);
        let needs_search = self.until.is_some() || self.grep.is_some() || self.timestamps;
        (!needs_search && !self.previous && !self.failed).then_some(query)
    }
}

/// Docker's `all` becomes the largest number.
fn parse_tail(text: &str) -> Result<usize> {
    let number = text.parse().ok().or((text == "all").then_some(usize::MAX));
    number.ok_or_else(|| {
        usage_error(
            format!("{text:?} is not a number of lines"),
            "write a number, or all",
        )
    })
}

/// A number is an age in seconds. If it is as large as a time since 1970, it is that, as in Docker.
fn parse_time(text: &str) -> Result<SystemTime> {
    let (text, now, epoch) = (text.trim(), SystemTime::now(), SystemTime::UNIX_EPOCH);
    let before = |age| now.checked_sub(age).unwrap_or(epoch);
    let local = || {
        text.parse::<jiff::civil::DateTime>()?
            .to_zoned_datetime(jiff::tz::TimeZone::system())
    };
    let time = match (text.parse::<u64>(), humantime::parse_duration(text)) {
        (Ok(seconds @ 1_000_000_000..4_000_000_000), _) => epoch + Duration::from_secs(seconds),
        (Ok(seconds), _) => before(Duration::from_secs(seconds)),
        (_, Ok(age)) => before(age),
        _ => {
            let time = text
                .parse::<jiff::Timestamp>()
                .or_else(|_| local().map(|time| time.timestamp()));
            time.ok()
                .and_then(|time| SystemTime::try_from(time).ok())
                .ok_or_else(|| {
                    let hint = "write an age such as 2h, or a time such as \"2027-01-04 12:00\"";
                    usage_error(format!("{text:?} is not a time"), hint)
                })?
        }
    };
    Ok(time.max(epoch))
}

/// Accepts the names of Compose, and otherwise reports the rules for the name of a service.
fn parse_service(text: &str) -> Result<String> {
    match text.splitn(2, '/').all(service_lookup::is_compose_name) {
        true => Ok(text.to_owned()),
        false => text.parse().map(|name: ServiceName| name.to_string()),
    }
}

pub(crate) async fn run(context: &CommandContext, args: &LogsArgs) -> Result<()> {
    if !args.follow && args.since > Some(SystemTime::now() + MAX_CLOCK_DIFFERENCE) {
        let hint = "a time without a zone is local; add Z for UTC";
        return Err(usage_error("the time of --since is in the future", hint));
    } else if args.requests {
        return requests::run(context, args).await;
    }
    match (&args.name, &args.service) {
        (Some(ContainerOrService::Container(_)), _) if args.previous => {
            let message = "--previous needs a service, not a container or a project";
            Err(usage_error(
                message,
                "use PROJECT/SERVICE, such as shop/web",
            ))
        }
        (Some(ContainerOrService::Container(name)), _) => {
            print_container_or_project(context, args, name).await
        }
        (Some(ContainerOrService::Service(name)), _) | (None, Some(name)) => {
            print_service(context, args, name).await
        }
        (None, None) => unreachable!("the parser requires a container or a service"),
    }
}

async fn print_service(context: &CommandContext, args: &LogsArgs, name: &str) -> Result<()> {
    let node = node_lookup::resolve_optional(context, args.node.as_ref()).await?;
    let client = context.client()?;
    // A service that was removed can still have logs, so a full name needs no lookup.
    let full_name = match (service_lookup::is_full_name(name), args.query()) {
        (true, _) => name.to_owned(),
        (false, None) => service_lookup::find(&client, name).await?.name,
        (false, Some(query)) => match service::find_in_project(&client, name).await? {
            Some(full_name) => full_name,
            None => return service::run(client, name, node, query).await,
        },
    };
    let result = search::run(context, &full_name, args.search(node), args.timestamps).await;
    match (result, args.query()) {
        // A node without Docker cannot search, but reads existing containers.
        (Err(error), Some(query)) if error.kind() == ErrorKind::Unsupported => {
            print_message(
                "warning: the logs of removed containers are missing, because this node has no Docker; run the command on a node with Docker",
            );
            service::run(client, name, node, query).await
        }
        (result, _) => result,
    }
}

/// A container has precedence over a project with the same name.
async fn print_container_or_project(
    context: &CommandContext,
    args: &LogsArgs,
    name: &ContainerName,
) -> Result<()> {
    let mut missing = None;
    if let Some(query) = args.query() {
        match print_container(context, args.node.as_ref(), name, &query).await {
            Err(error) if error.kind() == ErrorKind::NotFound => missing = Some(error),
            result => return result,
        }
    }
    let node = node_lookup::resolve_optional(context, args.node.as_ref()).await?;
    let (client, mut search) = (context.client()?, args.search(node));
    let services = client.applications().await?.services;
    let mut in_projects = services
        .iter()
        .filter(|service| service_lookup::is_full_name(&service.name));
    let prefix = format!("{}/", name.as_str().to_lowercase());
    let is_project = in_projects
        .clone()
        .any(|service| service.name.starts_with(&prefix));
    // The name of a removed replica or run begins with that of its service.
    let has_prefix = |service: &&ApplicationService| {
        name.as_str()
            .starts_with(&format!("{}-", service.name.replace('/', "-")))
    };
    let former = in_projects
        .clone()
        .filter(has_prefix)
        .max_by_key(|service| service.name.len());
    let has_container = |service: &&ApplicationService| {
        service
            .containers
            .iter()
            .any(|own| own.name == name.as_str())
    };
    let owner = in_projects
        .find(has_container)
        .or(former.filter(|_| !is_project && !args.follow));
    if let Some(service) = owner {
        search.replica = Some(name.to_string());
        return search::run(context, &service.name, search, args.timestamps).await;
    }
    // A project whose first deploy has failed has only logs.
    let result = search::run(context, name.as_str(), search, args.timestamps).await;
    match (result, missing) {
        (Err(_), Some(missing)) if !is_project => Err(missing.with_hint(
            "no project has that name either; arpanet2 status lists the projects, and arpanet2 ps --cluster the containers",
        )),
        (Err(error), None) if !is_project && error.kind() == ErrorKind::NotFound => {
            let message = format!("{name} is neither a project, nor a replica or a command in one");
            let hint = "for a container outside of a project, omit --grep, --until, --timestamps and --failed";
            Err(Error::new(ErrorKind::NotFound, message).with_hint(hint))
        }
        (result, _) => result,
    }
}

async fn print_container(
    context: &CommandContext,
    node: Option<&NodeRef>,
    name: &ContainerName,
    query: &LogQuery,
) -> Result<()> {
    let send = async |client: &NodeClient| client.logs(name, query).await;
    let mut located = container_lookup::request(context, node, name, send).await?;
    loop {
        match stdio_frames::read(&mut located.response).await {
            Ok(Some((kind, payload))) if write_output(kind, &payload)? => {}
            Ok(_) => return Ok(()),
            Err(error) if node.is_none() && located.found_on.is_none() => return Err(error),
            // The stream does not contain the reason why the other node was lost.
            Err(error) => {
                let cause = located.client.container(name).await.err().unwrap_or(error);
                let message = format!("the output of {name} is incomplete");
                return Err(match cause.kind() {
                    // The name was that of a container, so it must not count as a project now.
                    ErrorKind::NotFound => {
                        Error::new(ErrorKind::Unavailable, message).with_source(cause)
                    }
                    _ => cause.context(message),
                });
            }
        }
    }
}

/// Writes output of a container to the same stream of this process. Returns false if its reader has closed the pipe.
pub(super) fn write_output(kind: StdioFrameKind, payload: &[u8]) -> Result<bool> {
    match kind {
        StdioFrameKind::Stdout => write_bytes(std::io::stdout(), payload),
        StdioFrameKind::Stderr => write_bytes(std::io::stderr(), payload),
        _ => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn a_time_is_an_age_or_a_date() {
        for (text, seconds) in [("90", 90), ("2h", 7_200), ("1d 1s", 86_401)] {
            let age = parse_time(text).unwrap().elapsed().unwrap();
            assert!((seconds..seconds + 60).contains(&age.as_secs()), "{text}");
        }
        let noon = SystemTime::UNIX_EPOCH + Duration::from_secs(1_799_064_000);
        for text in [
            "2027-01-04T12:00Z",
            "2027-01-04 13:00:00+01:00",
            "1799064000",
        ] {
            assert_eq!(parse_time(text).unwrap(), noon, "{text}");
        }
        let [midnight, later] =
            ["2027-01-04", "2027-01-04 00:30"].map(|text| parse_time(text).unwrap());
        assert_eq!(later, midnight + Duration::from_mins(30));
        assert_eq!(parse_time("99999999999").unwrap(), SystemTime::UNIX_EPOCH);
        for text in ["", "yesterday", "-2h", "2027-13-01"] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_past_version_and_an_end_need_a_name_and_cannot_be_followed() {
        for flag in ["--previous", "--failed", "--until=1h"] {
            for other in ["", "a/b -f", "--service a/b -f"] {
                let words = ["arpanet2", "logs", flag]
                    .into_iter()
                    .chain(other.split_whitespace());
                assert!(Cli::try_parse_from(words).is_err(), "{flag} {other}");
            }
        }
    }
}
