//! `arpanet2 top`

use arpanet_core::deployment::{Activity, ActivityQuery, ServiceActivity};
use arpanet_core::{Error, ErrorKind, Result};
use itertools::Itertools;

use crate::context::CommandContext;
use crate::error_output::with_command_hint;
use crate::output::{or_dash, printable, table};
use crate::service_lookup;
use crate::units::format_bytes;

const COLUMNS: [&str; 6] = ["SERVICE", "REQUESTS/S", "P95", "5XX", "CPU", "MEMORY"];

pub(crate) async fn run(context: &CommandContext, name: Option<&str>) -> Result<()> {
    let project = name.and_then(|name| name.split('/').next());
    let mut query = ActivityQuery::default();
    (query.project, query.usage) = (project.map(str::to_owned), true);
    let activity = context.client()?.deployments().activity(&query).await;
    let mut activity = activity.map_err(with_command_hint)?;
    if let Some(name) = name.filter(|name| name.contains('/')) {
        let service = service_lookup::find(&context.client()?, name).await?;
        activity.services.retain(|own| own.service == service.name);
    }
    context.print(&activity, |activity: &Activity| {
        table(&COLUMNS, activity.services.iter().map(row))
    })?;
    if activity.gaps.is_empty() {
        return Ok(());
    }
    let causes = printable(&activity.gaps.iter().join("; "));
    let message = format!("the numbers are incomplete: {causes}");
    Err(Error::new(ErrorKind::Unavailable, message)
        .with_hint("arpanet2 status shows the problems of nodes"))
}

fn row(service: &ServiceActivity) -> Vec<String> {
    let summary = service.last_minute;
    let rate = summary.map(|own| own.requests as f64 / own.seconds.max(1) as f64);
    let busy = summary.filter(|own| own.requests > 0);
    let errors = busy.map(|own| 100.0 * own.server_errors as f64 / own.requests as f64);
    let cpu = service.millicpus.map(|count| f64::from(count) / 10.0);
    let cell = |value: Option<f64>, unit| or_dash(value.map(|value| number(value) + unit));
    vec![
        printable(&service.service),
        cell(rate, ""),
        cell(summary.and_then(|own| own.p95_ms), " ms"),
        cell(errors, " %"),
        cell(cpu, " %"),
        or_dash(service.memory_bytes.map(format_bytes)),
    ]
}

/// Only zero is printed as 0, so that rare errors stay visible.
fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        ..0.1 => "<0.1".to_owned(),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn distinguishes_rare_errors_from_none_and_from_a_missing_url() {
        let cells = |summary| {
            let service = json!({"service": "a/b", "last_minute": summary, "millicpus": 1234});
            row(&from_value(service).unwrap()).join("|")
        };
        let busy = json!({"start": 0, "seconds": 50, "requests": 9000, "server_errors": 1, "p95_ms": 12.34});
        let idle = json!({"start": 0, "seconds": 50, "requests": 0, "server_errors": 0});
        assert_eq!(cells(busy), "a/b|180|12.3 ms|<0.1 %|123 %|-");
        assert_eq!(cells(idle), "a/b|0|-|-|123 %|-");
        assert_eq!(cells(json!(null)), "a/b|-|-|-|123 %|-");
    }
}
