//! Separates the problems of projects from those of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::conventions::PROXY_SERVICE;

use arpanet_core::NodeAddr;

use super::{ClusterState, Problem, Subject};

/// Returns the project in a name such as `shop/web`. The proxy serves all projects, so it belongs to the cluster.
pub(super) fn project_of(service: &str) -> Option<&str> {
    Some(
        service
            .split_once('/')
            .filter(|_| service != PROXY_SERVICE)?
            .0,
    )
}

pub(super) fn of_container<'a>(
    state: &'a ClusterState,
    node: NodeAddr,
    name: &str,
) -> Option<&'a str> {
    let mut services = state.applications.services.iter();
    let service =
        services.find(|it| (it.containers.iter()).any(|own| own.node == node && own.name == name));
    project_of(&service?.name)
}

/// Sets [`Problem::projects`] by the subjects. A problem whose first subject is a node stays the cluster's own.
/// So does a problem between several projects, because the receivers of one project must not learn about another.
pub(super) fn assign(state: &ClusterState, problems: &mut [Problem]) {
    let mut services = BTreeMap::new();
    for service in &state.applications.services {
        let containers = service.containers.iter();
        services.extend(containers.map(|own| {
            (
                Subject::container(own.node, &own.name),
                service.name.as_str(),
            )
        }));
    }
    let routes = state.https.urls.iter().map(|url| &url.route);
    services.extend(routes.map(|route| (Subject::new("url", &route.url), route.service.as_str())));
    for problem in problems {
        if problem
            .subjects
            .first()
            .is_some_and(|first| first.kind != "node")
        {
            let projects =
                problem
                    .subjects
                    .iter()
                    .filter_map(|subject| match subject.kind.as_str() {
                        "service" | "group" => project_of(&subject.id),
                        _ => project_of(services.get(subject)?),
                    });
            if let [project] = Vec::from_iter(BTreeSet::from_iter(projects))[..] {
                problem.projects = vec![project.to_owned()];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arpanet_client::Status;
    use arpanet_core::application::ServiceUrl;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn each_host_name_has_its_own_problem_and_no_problem_has_two_projects() {
        let node = json!({"address": "0.1", "name": "node1", "role": "server", "state": "alive"});
        let details = json!({
            "node": node, "ready": true, "version": "", "cluster": "", "stack": {"overlay": "", "discovery": "", "runtime": ""},
            "nodes": [node], "services": [],
        });
        let mut state = ClusterState::from(from_value::<Status>(details).unwrap());
        for (host, service) in [
            ("a.test", "shop/web"),
            ("b.test", "shop/web"),
            ("c.test", "blog/web"),
        ] {
            let (url, address) = (format!("https://{host}"), "240.0.0.1:1".parse().unwrap());
            let mut route = ServiceUrl::new(url, host.to_owned(), String::new(), address);
            route.service = service.to_owned();
            state.https.urls.push(route.into());
        }
        let mut problems = crate::urls::of_certificates(&state);
        problems.push(problems[0].clone().about(problems[2].subjects.clone()));
        assign(&state, &mut problems);
        let projects = Vec::from_iter(problems.iter().map(|it| it.projects.concat()));
        assert_eq!(projects, ["shop", "shop", "blog", ""]);
    }

    #[test]
    fn a_failed_container_is_one_problem_of_its_project() {
        let node = json!({"address": "0.1", "name": "node1", "role": "server", "state": "alive"});
        let instance = json!({"id": "0.1:shop-cache-1:10.1.0.2", "node": "0.1", "ip": "10.1.0.2", "port": 80, "tags": [], "health": "critical"});
        let details = json!({
            "node": node, "ready": true, "version": "", "cluster": "", "stack": {"overlay": "", "discovery": "", "runtime": ""},
            "nodes": [node], "services": [{"name": "cache", "instances": [instance]}],
        });
        let mut state = ClusterState::from(from_value::<Status>(details).unwrap());
        let found = |state: &ClusterState| {
            Vec::from_iter(
                state
                    .problems()
                    .into_iter()
                    .map(|it| format!("{} {:?}", it.message, it.projects)),
            )
        };
        let (node, name) = ("0.1".parse().unwrap(), "shop-cache-1");
        let created = json!({"secs_since_epoch": 1, "nanos_since_epoch": 0});
        let container = json!({"name": name, "id": "ab".repeat(32), "spec": {"image": "redis"}, "state": "running", "created": created});
        let health = from_value(json!({"state": "failing", "why": "tcp: refused"})).unwrap();
        state.containers = vec![(node, from_value(container).unwrap())];
        state.health = [((node, name.parse().unwrap()), health)].into();
        assert_eq!(found(&state), ["service cache has no instance in DNS []"]);

        let container = json!({"node": "0.1", "name": "shop-cache-1", "state": "failing"});
        let service = json!({"name": "shop/cache", "project": "shop", "running": 0, "expected": 1, "containers": [container]});
        Arc::make_mut(&mut state.applications)
            .services
            .push(from_value(service).unwrap());
        assert_eq!(found(&state), [r#"service shop/cache is down ["shop"]"#]);
    }
}
