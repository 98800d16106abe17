//! Runs the proxy as a service while the cluster has a URL.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_client::https::{HttpsError, HttpsSettings};
use arpanet_core::application::{ApplicationService, Applications, ServingState};
use arpanet_core::conventions::PROXY_SERVICE;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::ingress::PROXY_PORTS;
use arpanet_core::runtime::Check;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, label};
use tokio::time::{Instant, sleep};

use crate::caddy;
use crate::changes::{Changes, MAX_PAUSE};
use crate::context::{Context, View};
use crate::settings;
use crate::state::{ERRORS, EXPECTED_SINCE, SERVICE_ERROR, now};

const MAX_REPLICAS: usize = 3;
/// The time for which the proxy waits for its first URL, in seconds. It starts again if that comes later.
const EXPECTATION_SECONDS: u64 = 30;
/// A change begins after it has been needed for this time. The inventories can lag behind a command.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// A move closes the WebSockets of a replica, so it waits until the nodes have been stable for longer.
const MOVE_SETTLING_TIME: Duration = Duration::from_secs(60);
/// The pause between two views while the next change depends on the time.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_secs(20);
const READY_TIMEOUT: Duration = Duration::from_secs(45);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const IMAGE_HINT: &str = "arpanet2 https set --image NAME chooses another image of Caddy 2.11, for example from your own registry";

pub(crate) fn service(applications: &Applications) -> Option<&ApplicationService> {
    (applications.services.iter()).find(|service| service.name == PROXY_SERVICE)
}

/// Returns the spec without replicas and ports. It also runs single commands of Caddy.
pub(crate) fn base_spec(settings: &HttpsSettings) -> ServiceSpec {
    let container = caddy::container(settings::image(settings));
    // Some images declare volumes, which would tie a replica to its host.
    let container = container
        .label(label::PROXY, "true")
        .label(label::DISPOSABLE, "true");
    ServiceSpec::new(PROXY_SERVICE, container)
}

fn wanted_replicas(applications: &Applications) -> usize {
    let nodes = applications.proxy_nodes.as_ref().map_or(1, BTreeSet::len);
    nodes.clamp(1, MAX_REPLICAS)
}

/// Starts or updates the proxy, and returns when all its replicas have their configuration.
pub(crate) async fn apply(context: &Context) -> Result<()> {
    let replicas = wanted_replicas(&context.cluster.applications());
    let mut spec = base_spec(&context.state().settings).replicas(replicas as u32);
    let ports = PROXY_PORTS.map(|port| port.number().to_string().parse());
    spec.container.ingress = ports.into_iter().collect::<Result<_>>()?;
    spec.container.ingress_prefers_local = true;
    // A new replica listens only after its node has given it the routes and the certificates.
    let mut check = Check::new(format!("tcp:{}", PROXY_PORTS[0].number()).parse()?);
    check.interval = Some(CHECK_INTERVAL);
    spec.container.checks = vec![check];
    let spec = spec.failover(true).ready_timeout(READY_TIMEOUT);
    let applied = async {
        context
            .services
            .deployments()
            .apply(&spec)
            .await?
            .finished()
            .await
    };
    // If a replica cannot load its configuration, the deploy reports only a failed health check.
    // The replica's node publishes the cause, but deletes it when the rollback removes the replica. So read it during the deploy.
    let mut load_error = None;
    let result = tokio::select! {
        result = applied => result,
        never = watch_load_errors(context, &mut load_error) => match never {},
    };
    result.map(drop).map_err(|error| match load_error {
        Some(HttpsError { message, hint, .. }) => Error::new(error.kind(), message).with_hint(hint),
        None => explain(error, &spec),
    })
}

/// Sets `latest` whenever a node fails to load the configuration. Ignores nodes that were already failing. Runs until it is cancelled.
async fn watch_load_errors(context: &Context, latest: &mut Option<HttpsError>) -> ! {
    let earlier = context.state();
    loop {
        sleep(CHECK_INTERVAL).await;
        for (source, error) in &context.state().errors {
            if source != SERVICE_ERROR && !earlier.errors.contains_key(source) {
                *latest = Some(error.clone());
            }
        }
    }
}

/// The hints of the service API refer to a spec that the user has not written.
pub(crate) fn explain(error: Error, spec: &ServiceSpec) -> Error {
    let image = spec.container.image.as_deref().unwrap_or_default();
    let is_of_image = ![
        ErrorKind::Conflict,
        ErrorKind::Exhausted,
        ErrorKind::Unsupported,
    ]
    .contains(&error.kind());
    let error = error.context(format!("the proxy could not start from the image {image}"));
    if is_of_image {
        error.with_hint(IMAGE_HINT)
    } else {
        error
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Apply,
    Remove,
    /// After a failover or a drain, a replica shares its node with another one, and a further node has none.
    Move(String, NodeAddr),
}

/// Returns the next change of the proxy. `free_nodes` are the nodes that can get a replica now.
fn next_change(view: &View, free_nodes: &[NodeAddr], now: u64) -> Option<Change> {
    let (applications, state) = (&view.applications, &view.state);
    let service = service(applications);
    if applications.urls.is_empty() {
        let is_expected = state
            .expected_since
            .is_some_and(|time| now < time + EXPECTATION_SECONDS);
        return (service.is_some() && !is_expected).then_some(Change::Remove);
    }
    let is_needed = applications.urls.iter().any(|url| url.running > 0);
    let Some(service) = service else {
        return Some(Change::Apply);
    };
    let image = service.history.first().map(|revision| &revision.image);
    // A user who has stopped all containers does not expect the proxy to return alone.
    if service.deploy.is_some() || (service.expected == 0 && !is_needed) {
        return None;
    } else if service.expected != wanted_replicas(applications)
        || image.is_some_and(|image| image != settings::image(&state.settings))
    {
        return Some(Change::Apply);
    }
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for container in service
        .containers
        .iter()
        .filter(|it| it.state == ServingState::Running)
    {
        by_node
            .entry(container.node)
            .or_default()
            .push(&container.name);
    }
    let crowded = by_node.values().find_map(|names| names.get(1))?;
    let target = free_nodes.iter().find(|node| !by_node.contains_key(node))?;
    Some(Change::Move((*crowded).clone(), *target))
}

/// Keeps the proxy as the URLs need it, on the first live node. Runs until it is cancelled.
pub(crate) async fn run(context: Arc<Context>) {
    let mut pending = None::<(Change, Instant)>;
    let (mut changes, mut pause) = (Changes::new(&context), MAX_PAUSE);
    loop {
        let view = changes.next_view(pause).await;
        let mut free_nodes = view.live_nodes.clone();
        free_nodes.retain(|node| {
            !context.cluster.is_drained(*node)
                && !view.applications.engine_faults.contains_key(node)
        });
        let change = next_change(&view, &free_nodes, now()).filter(|_| view.is_leader);
        let is_unused = view.applications.urls.is_empty() && service(&view.applications).is_some();
        pause = if change.is_some() || is_unused {
            POLL_INTERVAL
        } else {
            MAX_PAUSE
        };
        pending.take_if(|(earlier, _)| Some(&*earlier) != change.as_ref());
        let error_key = format!("{ERRORS}{SERVICE_ERROR}");
        let Some(change) = change else {
            if view.is_leader && !view.applications.urls.is_empty() {
                let _ = context.secrets.delete(EXPECTED_SINCE).await;
                let _ = context.secrets.delete(&error_key).await;
            }
            continue;
        };
        let since = pending.get_or_insert((change.clone(), Instant::now())).1;
        let is_move = matches!(change, Change::Move(..));
        if since.elapsed()
            < if is_move {
                MOVE_SETTLING_TIME
            } else {
                SETTLING_TIME
            }
        {
            continue;
        }
        pending = None;
        let result = match change {
            Change::Apply => apply(&context).await,
            Change::Remove => (context
                .services
                .deployments()
                .remove(PROXY_SERVICE, true)
                .await)
                .map(drop),
            Change::Move(name, node) => context.services.move_container(name, node).await,
        };
        if let Err(error) = result {
            let message = error.message_with_causes();
            tracing::warn!(error = message, "could not change the proxy");
            if !is_move {
                let report = HttpsError::new(
                    Error::sanitize(&message),
                    error.hint().unwrap_or(IMAGE_HINT).to_owned(),
                );
                let _ = context.secrets.put(&error_key, &report).await;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::application::{Replica, ServiceUrl};

    use super::*;
    use crate::state::State;

    fn node(number: u8) -> NodeAddr {
        NodeAddr::new(0, number).unwrap()
    }

    /// The cluster has four nodes, of which the first three are free. `url` is the number of running containers behind its only URL.
    fn change(
        url: Option<usize>,
        replicas: &[(u8, ServingState)],
        expected_since: Option<u64>,
    ) -> Option<Change> {
        let mut applications = Applications::default();
        applications.proxy_nodes = Some([1, 2, 3, 4].map(node).into());
        applications.urls.extend(url.map(|running| {
            let mut url = ServiceUrl::new(
                String::new(),
                String::new(),
                String::new(),
                "240.0.0.1:1".parse().unwrap(),
            );
            url.running = running;
            url
        }));
        let containers = replicas.iter().enumerate().map(|(index, (number, state))| {
            Replica::new(
                format!("proxy-{index}"),
                node(*number),
                String::new(),
                *state,
                None,
            )
        });
        if !replicas.is_empty() {
            applications.services.push(ApplicationService::new(
                PROXY_SERVICE.to_owned(),
                None,
                containers.collect(),
            ));
        }
        let view = View {
            state: Arc::new(State {
                expected_since,
                ..State::default()
            }),
            applications: Arc::new(applications),
            live_nodes: Vec::new(),
            is_leader: true,
        };
        next_change(&view, &[1, 2, 3].map(node), 100)
    }

    #[test]
    fn runs_three_replicas_on_different_nodes_while_a_url_exists() {
        use ServingState::{Lost, Running, Stopped};
        let spread = [(1, Running), (2, Running), (4, Running)];
        assert_eq!(change(None, &[], None), None);
        assert_eq!(change(Some(0), &[], None), Some(Change::Apply));
        assert_eq!(change(Some(1), &spread, None), None);
        assert_eq!(change(Some(1), &spread[..2], None), Some(Change::Apply));
        // Failover replaces a lost replica.
        assert_eq!(
            change(Some(1), &[(1, Running), (2, Running), (4, Lost)], None),
            None
        );
        let crowded = change(Some(1), &[(1, Running), (1, Running), (2, Running)], None);
        assert_eq!(crowded, Some(Change::Move("proxy-1".to_owned(), node(3))));
        let stopped = [0, 1].map(|running| change(Some(running), &[(1, Stopped)], None));
        assert_eq!(stopped, [None, Some(Change::Apply)]);
        let unused = [Some(90), Some(10), None].map(|since| change(None, &spread, since));
        assert_eq!(unused, [None, Some(Change::Remove), Some(Change::Remove)]);
    }
}
