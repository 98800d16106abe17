//! `arpanet2 why FROM TO`

use arpanet_client::{Diagnosis, WhyQuery};
use arpanet_core::why::StepOutcome;
use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;

use crate::context::CommandContext;
use crate::output::table;

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// A container of this host, a node, or an address
    from: String,
    /// The name of a service or container, a node, or an address
    to: String,
}

pub(crate) async fn run(context: &CommandContext, args: WhyArgs) -> Result<()> {
    let query = WhyQuery {
        from: args.from,
        to: args.to,
    };
    let diagnosis = context.client()?.diagnose(&query).await?;
    context.print(&diagnosis, render)?;
    if diagnosis.is_reachable {
        return Ok(());
    }
    let mut steps = diagnosis.steps.iter();
    let failed = steps.find(|step| step.outcome == StepOutcome::Stops);
    let reason = failed.map_or("the reason is unknown", |step| step.finding.as_str());
    let message = format!("{} does not reach {}: {reason}", query.from, query.to);
    let error = Error::new(ErrorKind::Unavailable, message);
    Err(match failed.and_then(|step| step.hint.as_deref()) {
        Some(hint) => error.with_hint(hint),
        None => error,
    })
}

fn render(diagnosis: &Diagnosis) -> String {
    let rows = diagnosis.steps.iter().map(|step| {
        let outcome = match step.outcome {
            StepOutcome::Passes => "ok",
            StepOutcome::Stops => "stops",
            _ => "unknown",
        };
        vec![
            step.stage.to_string(),
            outcome.to_owned(),
            step.finding.clone(),
        ]
    });
    table(&["STEP", "OUTCOME", "FINDING"], rows)
}
