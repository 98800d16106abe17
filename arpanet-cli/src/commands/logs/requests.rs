//! `arpanet2 logs NAME --requests`

use arpanet_core::Result;
use arpanet_core::deployment::{RequestEvent, RequestSearch};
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
    (search.tail, search.follow) = (args.tail, args.follow);
    (search.grep, search.status) = (args.grep.clone(), args.status.clone());
    let events = client.deployments().search_requests(&name, &search).await;
    let (mut events, mut gaps) = (events.map_err(with_command_hint)?, Gaps::default());
    while let Some(event) = events.try_next().await? {
        let request = match event {
            RequestEvent::Request(request) => request,
            RequestEvent::Gap(gap) => {
                gaps.add(gap);
                continue;
            }
        };
        let time = humantime::format_rfc3339_millis(request.time);
        let line = match name.contains('/') {
            true => format!("{time} {request}"),
            false => format!("{time} {} {request}", request.service),
        };
        if !write_bytes(std::io::stdout(), (printable(&line) + "\n").as_bytes())? {
            return Ok(());
        }
    }
    if args.follow {
        print_message(format!("{name} was removed"));
    }
    gaps.check()
}
