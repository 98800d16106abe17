//! `arpanet2 logs NAME --requests`

use arpanet_core::application::ServiceUrl;
use arpanet_core::deployment::{RequestEvent, RequestSearch};
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::TryStreamExt;

use super::LogsArgs;
use super::search::Gaps;
use crate::context::CommandContext;
use crate::error_output::with_command_hint;
use crate::node_lookup;
use crate::output::{print_message, printable, write_bytes};
use crate::service_lookup::{self, ContainerOrService};

pub(super) async fn run(context: &CommandContext, args: &LogsArgs) -> Result<()> {
    let client = context.client()?;
    let name = match (&args.name, &args.service) {
        (Some(ContainerOrService::Container(name)), _) => name.to_string(),
        (Some(ContainerOrService::Service(name)), _) => name.clone(),
        (None, Some(name)) => service_lookup::find(&client, name).await?.name,
        (None, None) => unreachable!("the parser requires a name or a service"),
    };
    let mut search = RequestSearch::default();
    search.node = node_lookup::resolve_optional(context, args.node.as_ref()).await?;
    (search.since, search.until) = (args.since, args.until);
    (search.tail, search.follow) = (args.tail(), args.follow);
    (search.grep, search.status) = (args.grep.clone(), args.status.clone());
    let events = client.deployments().search_requests(&name, &search).await;
    let (mut events, mut gaps) = (events.map_err(with_command_hint)?, Gaps::default());
    let mut is_empty = true;
    let interrupted = |error: Error| {
        if error.kind() != ErrorKind::Unavailable {
            return error;
        }
        let message = "the output is incomplete, because the connection to the agent was lost";
        Error::new(ErrorKind::Unavailable, message)
            .with_hint("when arpanet2 runs again, pass the time of the last line as --since")
    };
    while let Some(event) = events.try_next().await.map_err(interrupted)? {
        let request = match event {
            RequestEvent::Request(request) => request,
            RequestEvent::Gap(gap) => {
                gaps.add(gap);
                continue;
            }
        };
        is_empty = false;
        let time = humantime::format_rfc3339_millis(request.time);
        let line = if context.global.json {
            serde_json::json!(request).to_string()
        } else if name.contains('/') {
            format!("{time} {request}")
        } else {
            format!("{time} {} {request}", request.service)
        };
        if !write_bytes(std::io::stdout(), (printable(&line) + "\n").as_bytes())? {
            return Ok(());
        }
    }
    if args.follow {
        print_message(format!("{name} was removed"));
    }
    gaps.check()?;
    let is_selected = |url: &ServiceUrl| {
        let project = url.service.split('/').next().unwrap_or_default();
        url.service.eq_ignore_ascii_case(&name) || project.eq_ignore_ascii_case(&name)
    };
    // An empty result would read as one without errors.
    if is_empty && !args.follow && !client.applications().await?.urls.iter().any(is_selected) {
        let error = Error::new(ErrorKind::NotFound, format!("{name} has no URL"));
        return Err(error.with_hint("the cluster logs only the requests for the label arpanet.url"));
    }
    Ok(())
}
