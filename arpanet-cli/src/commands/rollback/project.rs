//! `arpanet2 rollback PROJECT`

use arpanet_core::deployment::{ProjectRollback, RollbackAction, RollbackRequest, RollbackStep};
use arpanet_core::{Deployments, Result};
use itertools::Itertools;

use super::{DRY_RUN_NOTE, MIGRATIONS_STAY, RollbackArgs};
use crate::commands::history::{describe_image, read_releases};
use crate::confirmation;
use crate::context::CommandContext;
use crate::deploy_progress::{follow, print_warnings, until_interrupt};
use crate::node_lookup::NodeNames;
use crate::output::{print_message, print_result, printable};

pub(super) async fn run(
    context: &CommandContext,
    project: &str,
    args: &RollbackArgs,
) -> Result<()> {
    let client = context.client()?;
    read_releases(&client, project).await?;
    let (deployments, nodes) = (client.deployments(), NodeNames::fetch(&client).await);
    let plan = print_plan(context, &*deployments, project, args.request()).await?;
    if args.dry_run {
        print_message(DRY_RUN_NOTE);
        return context.print(&plan, |_| String::new());
    }
    // A deploy in the meantime must not change the release of the printed plan.
    let mut request = args.request().to(plan.to);
    if confirm_data(&plan) {
        request.confirm_data = true;
        print_plan(context, &*deployments, project, request.clone()).await?;
    }
    let rollback = async {
        let operation = deployments.rollback_project(project, &request).await?;
        follow(operation, &nodes).await
    };
    let result = until_interrupt(rollback).await?;
    let warnings = result.warnings.iter();
    print_warnings(warnings.filter(|warning| !plan.warnings.contains(warning)));
    context.print(&result, |result| {
        describe_result(project, result, args.image_only)
    })?;
    for step in unconfirmed_steps(&result) {
        let flag = if args.image_only { " --image-only" } else { "" };
        let next_step = match find_version(&*deployments, project, result.to, step).await {
            Some((name, number)) => {
                format!("run arpanet2 rollback {name} --to {number}{flag} --yes")
            }
            None => "deploy its earlier version".to_owned(),
        };
        print_message(printable(&format!(
            "note: to roll back {} too, back its data up, and {next_step}",
            step.service
        )));
    }
    Ok(())
}

async fn print_plan(
    context: &CommandContext,
    deployments: &dyn Deployments,
    project: &str,
    request: RollbackRequest,
) -> Result<ProjectRollback> {
    let request = request.dry_run(true);
    let operation = deployments.rollback_project(project, &request).await?;
    let plan = operation.finished().await?;
    let text = describe_plan(project, &plan, request.image_only);
    match context.global.json {
        true => print_message(text),
        false => print_result(&text)?,
    }
    print_warnings(&plan.warnings);
    Ok(plan)
}

fn unconfirmed_steps(rollback: &ProjectRollback) -> impl Iterator<Item = &RollbackStep> {
    let steps = rollback.steps.iter();
    steps.filter(|step| step.action == RollbackAction::NeedsConfirmation)
}

/// Asks the operator whether the services with data return, too. Without a terminal, they do not.
fn confirm_data(plan: &ProjectRollback) -> bool {
    let services = unconfirmed_steps(plan)
        .map(|step| printable(&step.service))
        .join(", ");
    let question = format!(
        "An earlier revision could damage data that a later one has converted. With no, only the other services change; Ctrl-C changes nothing.\n\
        Roll back {services} too?"
    );
    !services.is_empty() && confirmation::ask_question(&question) == Some(true)
}

/// Returns the name and the number for a later rollback of a skipped service. The new release might have displaced the earlier one.
async fn find_version<'a>(
    deployments: &dyn Deployments,
    project: &'a str,
    to: u64,
    step: &'a RollbackStep,
) -> Option<(&'a str, u64)> {
    let releases = deployments.releases(project).await.ok()?;
    if releases.iter().any(|release| release.number == to) {
        return Some((project, to));
    }
    let number = step.revision.as_ref()?.number;
    let history = deployments.history(&step.service).await.ok()?;
    let is_kept = history.iter().any(|revision| revision.number == number);
    is_kept.then_some((step.service.as_str(), number))
}

fn describe_plan(project: &str, plan: &ProjectRollback, image_only: bool) -> String {
    let mut lines = vec![format!(
        "Plan for the rollback of {project} to release {}:",
        plan.to
    )];
    lines.extend(plan.steps.iter().map(|step| {
        let effect = describe_step(step, image_only);
        printable(&format!("  {} {effect}", step.service))
    }));
    if plan.steps.is_empty() {
        lines.push("  no service needs a change".to_owned());
    }
    lines.push(MIGRATIONS_STAY.to_owned());
    lines.join("\n")
}

/// Returns the end of a sentence about the service.
fn describe_step(step: &RollbackStep, image_only: bool) -> String {
    use RollbackAction::{
        Keep, NeedsConfirmation, Remove, Replace, Restore, SkipImageOnly, SkipJob, Stop,
    };
    const REMOVAL: &str = "to remove it, run docker --context arpanet2 rm -f with its containers";
    let revision = step.revision.as_ref();
    let version = revision
        .map(|revision| format!("revision {}: {}", revision.number, describe_image(revision)));
    match (step.action, version) {
        (Replace, Some(version)) if image_only => {
            format!("keeps its settings, and gets the image of {version}")
        }
        (Replace, Some(version)) => format!("returns to {version}"),
        (Restore, Some(version)) => format!("is restored with {version}"),
        (Remove, _) => "is removed, because the release lacks it".into(),
        (NeedsConfirmation, _) => "is skipped, because it has data; --yes includes it".into(),
        (Keep, _) => format!("is not in the release, but stays, because it has data; {REMOVAL}"),
        (Stop, _) => format!("is stopped, because a restored service uses its data; {REMOVAL}"),
        (SkipJob, _) => {
            "is a job, and does not run again; if you need it, use docker compose run".into()
        }
        (SkipImageOnly, Some(_)) => "stays absent; omit --image-only to restore it".into(),
        (SkipImageOnly, None) => {
            "is not in the release, but stays; omit --image-only to remove it".into()
        }
        _ => "has a step that needs a later version of this program to be shown".into(),
    }
}

fn describe_result(project: &str, result: &ProjectRollback, image_only: bool) -> String {
    let to = result.to;
    let has_changed = result.steps.iter().any(|step| step.action.is_change());
    let text = match result.release {
        Some(number) if image_only => {
            format!("{project} now runs release {number}, with the images of release {to}")
        }
        Some(number) => format!("{project} now runs release {number}, which was release {to}"),
        None if has_changed => format!("{project} has returned to release {to}"),
        None => return format!("no service of {project} was changed"),
    };
    let skipped = unconfirmed_steps(result)
        .map(|step| &step.service)
        .join(", ");
    match skipped.is_empty() {
        true => text,
        false => printable(&format!("{text}, except for {skipped}")),
    }
}
