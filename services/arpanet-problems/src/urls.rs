//! The problems of URLs and their certificates.

use std::collections::BTreeMap;

use arpanet_client::https::{UrlStatus, Validity};

use super::ProblemLevel::{Failure, Warning};
use super::{
    ClusterState, Problem, ProblemKind, ProblemLevel, Subject, abbreviate, describe_container,
};

/// Returns what is wrong with a URL's certificate as a noun phrase before its host name, with a level and a hint.
fn defect(url: &UrlStatus) -> Option<(ProblemLevel, &'static str, &str)> {
    let (level, state) = match url.certificate.as_ref().map(|it| it.validity) {
        None if url.route.is_secure() => (Failure, "a certificate is missing for"),
        Some(Validity::Expired) => (Failure, "the certificate has expired for"),
        Some(Validity::Expiring) => (Warning, "the certificate is about to expire for"),
        _ => return None,
    };
    let hint = match (&url.order_error, &url.certificate) {
        (Some(error), _) => &error.hint,
        (None, Some(own)) if own.is_own => {
            "add its successor with `arpanet2 https add CERTIFICATE KEY`"
        }
        (None, _) => "the cluster is ordering one; `arpanet2 https` shows the result",
    };
    Some((level, state, hint))
}

/// Returns one problem for each host name. So each name gets its own alert, and only its project learns of it.
pub(super) fn of_certificates(state: &ClusterState) -> Vec<Problem> {
    let mut by_host = BTreeMap::new();
    for url in &state.https.urls {
        if let Some(defect) = defect(url) {
            let entry = by_host
                .entry(&url.route.host)
                .or_insert((defect, Vec::new()));
            entry.1.push(url);
        }
    }
    Vec::from_iter(
        by_host
            .into_iter()
            .map(|(host, ((level, defect, hint), urls))| {
                let cause = urls[0]
                    .order_error
                    .as_ref()
                    .map(|error| match urls[0].next_order {
                        Some(_) => format!("The last order has failed, because {}.", error.message),
                        None => format!("The cluster orders none, because {}.", error.message),
                    });
                let problem = Problem::new(
                    ProblemKind::Certificate,
                    level,
                    format!("{defect} {host}"),
                    hint,
                );
                let subjects = urls.iter().map(|url| Subject::new("url", &url.route.url));
                problem.detail(cause).about(subjects)
            }),
    )
}

/// Returns a problem for each service with a container that accepts no connections at a port behind its URLs.
pub(super) fn of_closed_ports(state: &ClusterState) -> Vec<Problem> {
    let services = state.applications.services.iter();
    Vec::from_iter(services.filter_map(|service| {
        let containers = service.containers.iter();
        let closed = containers.filter_map(|own| Some((own, own.closed_port.as_ref()?)));
        let (name, (_, first)) = (&service.name, closed.clone().next()?);
        let message = format!(
            "service {name} does not listen at the port {} for the proxy",
            first.port
        );
        let sentences = closed
            .map(|(own, closed)| format!("{} {}", describe_container(state, own), closed.reason));
        let problem = Problem::new(ProblemKind::Url, Failure, message, &first.hint);
        let problem = problem.detail(Some(format!("{}.", abbreviate(sentences, "; "))));
        Some(problem.about([Subject::new("service", name)]))
    }))
}

pub(super) fn of_server_errors(state: &ClusterState) -> Vec<Problem> {
    let failing = state.https.urls.iter().filter(|url| url.has_server_errors);
    Vec::from_iter(failing.map(|UrlStatus { route, .. }| {
        let (url, service) = (&route.url, &route.service);
        let message = format!("most responses of {url} are server errors");
        let hint = format!(
            "`arpanet2 logs {service} --requests --status 5xx --tail 20` lists them, and `arpanet2 logs {service} --since 5m` prints the output of the service"
        );
        Problem::new(ProblemKind::ServerErrors, Failure, message, hint)
            .about([Subject::new("url", url), Subject::new("service", service)])
    }))
}

pub(super) fn of_routes(state: &ClusterState) -> Vec<Problem> {
    let failure = |message, hint: &str| Problem::new(ProblemKind::Url, Failure, message, hint);
    let errors = state.https.proxy_errors.iter();
    let mut problems = Vec::from_iter(errors.map(|error| {
        // Problems without a subject would share one alert.
        let summary = error.message.split(": ").next().unwrap_or_default();
        failure(error.message.clone(), &error.hint).about([Subject::new("proxy", summary)])
    }));
    for UrlStatus {
        route,
        lacks_directives,
        ..
    } in &state.https.urls
    {
        let (url, service) = (&route.url, &route.service);
        let mut found = Vec::new();
        if *lacks_directives {
            let message = format!(
                "the proxy refuses the requests for {url}, because its directives for Caddy are lost"
            );
            found.push(failure(
                message,
                &format!("recreate the containers of {service}"),
            ));
        }
        if route.running > 0 && !route.missing_upstreams.is_empty() {
            let names = abbreviate(route.missing_upstreams.iter().cloned(), ", ");
            found.push(failure(
                format!("the directives of {service} send requests to {names}, of which no container runs"),
                "start that service, or correct its name in the directives",
            ));
        }
        if !route.rivals.is_empty() {
            let rivals = abbreviate(route.rivals.iter().cloned(), ", ");
            let message = format!(
                "{service} has {}, so {rivals} gets no requests for that name",
                route.host
            );
            let hint =
                "both sides of a partition have granted the name; remove it from one project";
            let rivals = route
                .rivals
                .iter()
                .map(|name| Subject::new("service", name));
            found.push(failure(message, hint).about(rivals));
        }
        found.retain(|new| problems.iter().all(|known| known.message != new.message));
        problems.extend(
            found
                .into_iter()
                .map(|problem| problem.about([Subject::new("url", url)])),
        );
    }
    problems
}
