//! `arpanet2 rollback PROJECT/SERVICE...`

use arpanet_core::deployment::{Applied, ApplyEvent, Operation, Revision, RollbackRequest};
use arpanet_core::{Deployments, Error, ErrorKind, Result};
use serde::Serialize;

use super::{DRY_RUN_NOTE, MIGRATIONS_STAY, RollbackArgs};
use crate::commands::history::describe_image;
use crate::confirmation;
use crate::context::CommandContext;
use crate::deploy_progress::{follow, print_warnings, until_interrupt};
use crate::error_output::usage_error;
use crate::node_lookup::NodeNames;
use crate::output::{print_message, print_result, printable};

/// The rollback of one service, before its start.
struct PlannedRollback<'a> {
    deployments: &'a dyn Deployments,
    nodes: &'a NodeNames,
    service: &'a str,
    history: Vec<Revision>,
    request: RollbackRequest,
    needs_confirmation: bool,
}

/// The result for one service.
#[derive(Serialize)]
struct RollbackReport {
    /// The revision that runs now.
    revision: Revision,
    #[serde(flatten)]
    applied: Applied,
}

pub(super) async fn run(context: &CommandContext, args: &RollbackArgs) -> Result<()> {
    let client = context.client()?;
    let (deployments, nodes) = (client.deployments(), NodeNames::fetch(&client).await);
    let mut plans = Vec::new();
    for service in &args.names {
        plans.push(PlannedRollback {
            deployments: &*deployments,
            nodes: &nodes,
            service,
            history: deployments.history(service).await?,
            request: args.request(),
            needs_confirmation: false,
        });
    }
    if args.dry_run {
        return print_plans(context, &mut plans).await;
    }
    // All names are checked before the first question, and all questions precede the first change.
    if plans.len() > 1 {
        for plan in &mut plans {
            plan.check().await?;
        }
    }
    for plan in plans.iter_mut().filter(|plan| plan.needs_confirmation) {
        plan.confirm()?;
    }
    let mut reports = Vec::new();
    let all = async {
        for plan in &mut plans {
            let operation = plan.begin().await?;
            let report = plan.report(follow(operation, &nodes).await?).await?;
            if !context.global.json && !plan.is_skipped(&report.applied) {
                print_result(&plan.describe_result(&report.revision))?;
            }
            reports.push(report);
        }
        Ok(())
    };
    let result = until_interrupt(all).await;
    let finished = args.names[..reports.len()].join(" ");
    if !reports.is_empty() {
        context.print(&reports, |_| String::new())?;
        if result.is_err() && !context.global.json {
            print_message(format!(
                "note: if you repeat the command, omit {finished}, because a second rollback undoes the first"
            ));
        }
    }
    result
}

async fn print_plans(context: &CommandContext, plans: &mut [PlannedRollback<'_>]) -> Result<()> {
    let (mut reports, mut lines) = (Vec::new(), Vec::new());
    for plan in plans {
        let applied = plan.dry_run().await?;
        lines.extend(plan.describe_plan(&applied));
        reports.push(plan.report(applied).await?);
    }
    lines.push(MIGRATIONS_STAY.to_owned());
    context.print(&reports, |_| lines.join("\n"))?;
    print_message(DRY_RUN_NOTE);
    Ok(())
}

impl PlannedRollback<'_> {
    /// Returns the requested revision. After an interrupted `up`, the agent selects the current one instead.
    fn target(&self) -> Option<&Revision> {
        match self.request.to {
            Some(number) => self.history.iter().find(|own| own.number == number),
            None => self.history.get(1),
        }
    }

    /// Returns the changes of the rollback, and records whether the agent accepts it only with a confirmation.
    async fn dry_run(&mut self) -> Result<Applied> {
        let mut request = self.request.clone().dry_run(true);
        loop {
            match self.deployments.rollback(self.service, &request).await {
                Err(error) if error.kind() == ErrorKind::Conflict && !request.confirm_data => {
                    (request.confirm_data, self.needs_confirmation) = (true, true);
                }
                operation => return operation?.finished().await,
            }
        }
    }

    /// Fails if the agent would reject the rollback even with a confirmation.
    async fn check(&mut self) -> Result<()> {
        use ErrorKind::{Incompatible, InvalidInput};
        match self.dry_run().await {
            // Version 0.1.5 has neither dry runs nor shareable volumes.
            Err(error) if matches!(error.kind(), Incompatible | InvalidInput) => {
                let mut revisions = self.history.first().into_iter().chain(self.target());
                let has_data = revisions.any(|revision| revision.has_data);
                self.needs_confirmation = has_data && !self.request.confirm_data;
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Asks the operator whether the earlier revision may start on the data.
    fn confirm(&mut self) -> Result<()> {
        let service = self.service;
        let effect = format!(
            "{service} has data, which a later version can have converted, and which an earlier revision could damage"
        );
        let message = match confirmation::ask(&effect) {
            Some(true) => {
                self.request.confirm_data = true;
                return Ok(());
            }
            Some(false) => format!("the rollback of {service} was cancelled"),
            None => effect,
        };
        let hint = "back the data up, as with arpanet2 volume export; arpanet2 rollback --yes continues without asking";
        Err(usage_error(message, hint))
    }

    /// Starts the rollback, after a confirmation if the agent requires one.
    async fn begin(&mut self) -> Result<Operation<ApplyEvent, Applied>> {
        match self.deployments.rollback(self.service, &self.request).await {
            Err(error) if error.kind() == ErrorKind::Conflict && !self.request.confirm_data => {
                self.confirm()?;
                self.deployments.rollback(self.service, &self.request).await
            }
            operation => operation,
        }
    }

    /// Whether the agent has skipped the service as a job.
    fn is_skipped(&self, applied: &Applied) -> bool {
        applied.changes.is_empty()
            && !applied.warnings.is_empty()
            && self.history.iter().any(|revision| revision.is_job)
    }

    /// Prints the warnings of a result, and adds the revision that runs now.
    async fn report(&self, applied: Applied) -> Result<RollbackReport> {
        match self.is_skipped(&applied) {
            true => print_message(format!("note: {}", printable(&applied.warnings.join("; ")))),
            false => print_warnings(&applied.warnings),
        }
        let service = self.service;
        let unknown = || {
            format!("the command has succeeded for {service}, but its current revision is unknown")
        };
        let history = self.deployments.history(service).await;
        let current = history
            .map_err(|error| error.context(unknown()))?
            .into_iter()
            .next();
        let revision = current.ok_or_else(|| Error::new(ErrorKind::NotFound, unknown()))?;
        Ok(RollbackReport { revision, applied })
    }

    fn describe_plan(&self, applied: &Applied) -> Vec<String> {
        let service = self.service;
        if applied.changes.is_empty() {
            return vec![format!("The rollback of {service} changes no container.")];
        }
        let mut lines = vec![format!("Plan for the rollback of {service}:")];
        lines.extend(applied.changes.iter().map(|change| {
            let node = self.nodes.of(change.node);
            printable(&format!("  {} {} on {node}", change.kind, change.replica))
        }));
        if self.needs_confirmation {
            lines.push(format!(
                "{service} has data, so this needs a confirmation or --yes."
            ));
        }
        lines
    }

    /// Formats the result. A revision that is deployed again has a new number.
    fn describe_result(&self, current: &Revision) -> String {
        let is_new = self.history.iter().all(|own| own.number != current.number);
        let former = self
            .target()
            .filter(|target| is_new && target.image_id == current.image_id);
        let former = former.map(|target| match self.request.image_only {
            true => format!(", with the image of revision {}", target.number),
            false => format!(", which was revision {}", target.number),
        });
        printable(&format!(
            "{} now runs revision {}{}: {}",
            self.service,
            current.number,
            former.unwrap_or_default(),
            describe_image(current)
        ))
    }
}
