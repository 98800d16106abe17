//! `arpanet2 rollback`

use arpanet_client::NodeClient;
use arpanet_core::application::Cause;
use arpanet_core::deployment::{Applied, ApplyEvent, ApplyStage, Revision, RollbackRequest};
use arpanet_core::{Deployments, Error, ErrorKind, Result};
use clap::Args;
use itertools::Itertools;
use serde::Serialize;

use super::history::parse_name;
use crate::context::CommandContext;
use crate::error_output::usage_error;
use crate::layer_progress::short_id;
use crate::output::{print_message, print_result, printable};
use crate::{applications, confirmation};

#[derive(Debug, Args)]
pub(crate) struct RollbackArgs {
    /// The services, such as shop/web
    #[arg(value_name = "PROJECT/SERVICE", required = true, value_parser = parse_name)]
    services: Vec<String>,
    /// The revision, as listed by `history`. Needs exactly one service [default: the one before the current one]
    #[arg(long, value_name = "NUMBER")]
    to: Option<u64>,
    /// Do not ask before the earlier revision starts on data that a later one can have converted
    #[arg(long, short)]
    yes: bool,
}

/// The rollback of one service, before its start.
struct PlannedRollback<'a> {
    service: &'a str,
    history: Vec<Revision>,
    request: RollbackRequest,
}

/// The result for one service.
#[derive(Serialize)]
struct RollbackReport {
    /// The revision that runs now.
    revision: Revision,
    #[serde(flatten)]
    applied: Applied,
}

pub(crate) async fn run(context: &CommandContext, args: &RollbackArgs) -> Result<()> {
    check_arguments(args)?;
    let client = context.client()?;
    let mut plans = Vec::new();
    for service in &args.services {
        plans.push(plan(&client, service, args).await?);
    }
    // All names are checked before the first question, and all questions precede the first change.
    for plan in plans.iter_mut().filter(|plan| !args.yes && plan.has_data()) {
        plan.confirm()?;
    }
    let (deployments, mut reports) = (client.deployments(), Vec::new());
    let all = async {
        for plan in &mut plans {
            let report = plan.run(&*deployments).await?;
            if !context.global.json {
                print_result(&plan.describe(&report.revision))?;
            }
            reports.push(report);
        }
        Ok(())
    };
    let result = tokio::select! {
        result = all => result,
        _ = tokio::signal::ctrl_c() => Err(Error::new(ErrorKind::Unavailable, "interrupted")
            .with_hint("the nodes complete the rollback that has begun; check arpanet2 history before you repeat the command")),
    };
    let finished = args.services[..reports.len()].join(" ");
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

fn check_arguments(args: &RollbackArgs) -> Result<()> {
    if args.to.is_some() && args.services.len() > 1 {
        let hint = "run one command for each service, because each has its own numbers";
        return Err(usage_error("--to needs exactly one service", hint));
    }
    let services = args.services.iter();
    match services.duplicates_by(|name| name.to_lowercase()).next() {
        Some(service) => Err(usage_error(
            format!("{service} is listed twice"),
            "list it once; to go back further, use --to NUMBER",
        )),
        None => Ok(()),
    }
}

/// Reads the history of a service, and fails if it has no revision to return to.
async fn plan<'a>(
    client: &NodeClient,
    service: &'a str,
    args: &RollbackArgs,
) -> Result<PlannedRollback<'a>> {
    let mut request = RollbackRequest::previous().confirm_data(args.yes);
    request.to = args.to;
    let history = client.deployments().history(service).await?;
    let plan = PlannedRollback {
        service,
        history,
        request,
    };
    // The agent checks the first service before any change.
    if plan.target().is_some()
        || service == args.services[0]
        || is_interrupted(client, service).await?
    {
        return Ok(plan);
    }
    let error = Error::new(
        ErrorKind::NotFound,
        format!("{service} has no earlier revision"),
    );
    Err(error.with_hint("nothing was changed; repeat the command without that service"))
}

/// Whether an `up` has not finished the deploy of a service. The service can then return to its only revision.
async fn is_interrupted(client: &NodeClient, name: &str) -> Result<bool> {
    let all = applications::fetch(client).await?.services;
    let mut named = all.iter().filter(|own| applications::is_named(own, name));
    Ok(named.any(|service| {
        let mut causes = service.containers.iter().map(|container| container.cause);
        service.deploy.is_some() || causes.contains(&Some(Cause::Interrupted))
    }))
}

impl PlannedRollback<'_> {
    fn target(&self) -> Option<&Revision> {
        match self.request.to {
            Some(number) => self.history.iter().find(|own| own.number == number),
            None => self.history.get(1),
        }
    }

    /// Whether the current revision or the target has data.
    fn has_data(&self) -> bool {
        self.target()
            .is_some_and(|target| target.has_data || self.history[0].has_data)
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

    /// Rolls the service back, and prints the progress and the warnings.
    async fn run(&mut self, deployments: &dyn Deployments) -> Result<RollbackReport> {
        let service = self.service;
        let mut operation = match deployments.rollback(service, &self.request).await {
            // The agent also knows data that the history does not show.
            Err(error) if error.kind() == ErrorKind::Conflict && !self.request.confirm_data => {
                self.confirm()?;
                deployments.rollback(service, &self.request).await?
            }
            operation => operation?,
        };
        let mut progress = Progress::default();
        while let Some(event) = operation.next().await {
            print_message(printable(&progress.describe(&event)));
        }
        let applied = operation.finished().await?;
        for warning in &applied.warnings {
            print_message(format!("warning: {}", printable(warning)));
        }
        let unknown = || format!("{service} was rolled back, but its current revision is unknown");
        let history = deployments.history(service).await;
        let current = history
            .map_err(|error| error.context(unknown()))?
            .into_iter()
            .next();
        let revision = current.ok_or_else(|| Error::new(ErrorKind::NotFound, unknown()))?;
        Ok(RollbackReport { revision, applied })
    }

    /// Formats the result. A revision that is deployed again has a new number.
    fn describe(&self, current: &Revision) -> String {
        let is_new = self.history.iter().all(|own| own.number != current.number);
        let former = self
            .target()
            .filter(|target| is_new && target.image_id == current.image_id);
        let former = former.map(|target| format!(", which was revision {}", target.number));
        printable(&format!(
            "{} now runs revision {}{}: image {} ({})",
            self.service,
            current.number,
            former.unwrap_or_default(),
            current.image,
            short_id(&current.image_id)
        ))
    }
}

/// The progress messages of a rollback.
///
/// A replica's old and new container have the same name in events, so a message adds whether it concerns the old or the new container.
#[derive(Default)]
struct Progress {
    /// After a failure, the old containers return, and a stage can concern either container.
    has_failed: bool,
}

impl Progress {
    fn describe(&mut self, event: &ApplyEvent) -> String {
        self.has_failed |= event.stage == ApplyStage::Failed;
        let suffix = match event.stage {
            _ if self.has_failed => "",
            ApplyStage::Created | ApplyStage::Starting | ApplyStage::Serving => " (new container)",
            ApplyStage::Stopping | ApplyStage::Removing => " (old container)",
            _ => "",
        };
        format!("{event}{suffix}")
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::deployment::PastVersion;
    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_several_services_for_one_number_and_a_repeated_service() {
        for (services, to, text) in [
            (["a/b", "a/c"], Some(1), "exactly one"),
            (["a/b", "a/B"], None, "twice"),
        ] {
            let services = services.map(str::to_owned).into();
            let error = check_arguments(&RollbackArgs {
                services,
                to,
                yes: false,
            })
            .unwrap_err();
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn progress_tells_old_and_new_containers_apart_until_a_failure() {
        let mut progress = Progress::default();
        for (stage, text) in [
            (ApplyStage::Starting, "starting (new container)"),
            (ApplyStage::Stopping, "stopping (old container)"),
            (ApplyStage::Failed, "failed"),
            (ApplyStage::Removing, "removing"),
        ] {
            let event = ApplyEvent::new(stage, "web-1".to_owned(), "0.3".parse().unwrap());
            assert_eq!(progress.describe(&event), format!("web-1 on 0.3: {text}"));
        }
    }

    #[tokio::test]
    async fn an_earlier_agent_differs_from_a_missing_service() {
        let missing = async || {
            let report = json!({"kind": "not-found", "message": "missing", "causes": []});
            (StatusCode::NOT_FOUND, Json(report))
        };
        // This agent lacks the other routes.
        let router = Router::new()
            .route("/v1/deployments", get(async || Json([(); 0])))
            .route("/v1/deployments/{project}/{service}/history", get(missing))
            .fallback(missing);
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(axum::serve(listener, router).into_future());
        let (agent, name) = (NodeClient::new(socket).unwrap().deployments(), "shop/web");
        assert_eq!(
            agent.history(name).await.unwrap_err().kind(),
            ErrorKind::NotFound
        );
        for error in [
            agent.spec(name, true).await.unwrap_err(),
            agent
                .past_logs(name, PastVersion::Failed)
                .await
                .unwrap_err(),
            agent
                .rollback(name, &RollbackRequest::previous())
                .await
                .unwrap_err(),
        ] {
            assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
        }
    }
}
