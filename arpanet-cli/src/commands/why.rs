//! `arpanet2 why FROM TO`

use arpanet_client::{Diagnosis, WhyQuery};
use arpanet_core::why::StepOutcome;
use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;

use crate::context::CommandContext;
use crate::node_lookup::NodeNames;
use crate::output::table;

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// A container, a node, an address, or "outside" for a client of an ingress port. Without TO, the URL of a service, or a container whose placement is explained
    from: String,
    /// A name, a node or an address, optionally with a port (db:5432, dns:53/udp), or a URL
    to: Option<String>,
}

pub(crate) async fn run(context: &CommandContext, mut args: WhyArgs) -> Result<()> {
    if args.to.is_none() && args.from.contains("://") {
        args.to = Some(std::mem::replace(&mut args.from, "outside".to_owned()));
    }
    let Some(to) = args.to else {
        let explained = super::placement::explain(context, &args.from).await;
        return explained.map_err(|error| match args.from.as_str() {
            name if name.contains('.') && error.kind() == ErrorKind::NotFound => error.with_hint(
                "for a domain, write its whole URL, as in arpanet2 why https://shop.example.com",
            ),
            "outside" => error.with_hint("add a port of a node, as in why outside node1:8080"),
            _ => error,
        });
    };
    let query = WhyQuery {
        from: args.from,
        to,
    };
    let client = context.client()?;
    let diagnosis = client.diagnose(&query).await?;
    let names = NodeNames::fetch(&client).await;
    context.print(&diagnosis, |diagnosis| render(diagnosis, &names))?;
    if diagnosis.is_reachable {
        return Ok(());
    }
    let WhyQuery { from, to } = &query;
    let mut steps = diagnosis.steps.iter();
    let failed = steps.find(|step| step.outcome == StepOutcome::Stops);
    let verdict = match failed {
        Some(_) => format!("{from} does not reach {to}"),
        None => format!("this node cannot test whether {from} reaches {to}"),
    };
    let step = failed.or(diagnosis.steps.last());
    let reason = step.map_or("the reason is unknown", |step| step.finding.as_str());
    let reason = names.in_text(reason);
    let error = Error::new(ErrorKind::Unavailable, format!("{verdict}: {reason}"));
    Err(match step.and_then(|step| step.hint.as_deref()) {
        Some(hint) => error.with_hint(names.in_text(hint)),
        None => error,
    })
}

fn render(diagnosis: &Diagnosis, names: &NodeNames) -> String {
    let rows = diagnosis.steps.iter().map(|step| {
        let outcome = match step.outcome {
            StepOutcome::Passes => "ok",
            StepOutcome::Stops => "stops",
            _ => "unknown",
        };
        vec![
            step.stage.to_string(),
            outcome.to_owned(),
            names.in_text(&step.finding),
        ]
    });
    table(&["STEP", "OUTCOME", "FINDING"], rows)
}
