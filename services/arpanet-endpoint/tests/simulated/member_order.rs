//! Deploys, restarts and drains stop the leader of a group last.

use std::time::Duration;

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::relocation::MoveGoal;
use arpanet_core::runtime::ContainerSpec;
use arpanet_testkit::engine::Container;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::compose::{Compose, Condition, Flaw, Spec, service_of, text, with_programs};
use crate::deploys::containers;
use crate::groups::{NAMES, SLOW, fewest_ready, hosts_of_members};
use crate::projects::all;
use crate::rollbacks::PREVIOUS;

const STEP: Duration = Duration::from_millis(20);
pub(crate) const LABELS: [(&str, &str); 2] = [
    ("arpanet.group", "db"),
    ("arpanet.leader", "http:8008/primary"),
];

fn members() -> Vec<Spec> {
    Vec::from_iter(NAMES.map(|name| Spec {
        has_volume: true,
        labels: LABELS.into(),
        ..Spec::server(name)
    }))
}

/// Each member depends on the one before it.
fn chain() -> Vec<Spec> {
    let mut project = members();
    for index in 1..project.len() {
        project[index] = project[index]
            .clone()
            .after(NAMES[index - 1], Condition::Healthy);
    }
    project
}

async fn start(hosts: usize, project: &[Spec], leader: &str) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_hosts(hosts).await;
    let up = async {
        Compose::new(&cluster, 0, false)
            .up(project, 1)
            .await
            .unwrap();
        wait(30).await;
    };
    with_programs(&cluster, up).await;
    cluster.set_leading(&format!("shop-{leader}-1"), true);
    wait(3).await;
    cluster
}

/// Whenever the leader stops during a job, elects the member that has run longest. That is the next one to stop, unless all have had their turn.
///
/// Returns the number of elections, the fewest ready members, and the result. `leader` returns the name of the present leader.
async fn with_elections<T>(
    cluster: &SimulatedCluster,
    leader: impl Fn() -> String,
    job: impl Future<Output = T>,
) -> (usize, usize, T) {
    let run = |own: &Container| (own.id.clone(), own.started());
    let running = || all(cluster).into_iter().filter(Container::is_running);
    let first_runs = Vec::from_iter(running().map(|own| run(&own)));
    let (mut elections, mut term) = (0, None);
    let elect = async {
        let mut named = String::new();
        loop {
            if named != leader() {
                named = leader();
                term = running().find(|own| own.name == named).map(|own| run(&own));
            }
            if running().all(|own| Some(run(&own)) != term) {
                let ready = running().filter(|own| !own.is_starting && !own.name.contains('.'));
                let next = ready
                    .min_by_key(|own| !first_runs.contains(&run(own)))
                    .unwrap();
                cluster.set_leading(&next.name, true);
                (elections, term) = (elections + 1, Some(run(&next)));
            }
            sleep(STEP).await;
        }
    };
    let (fewest, result) = tokio::select! {
        result = Box::pin(fewest_ready(cluster, job)) => result,
        never = elect => never,
    };
    (elections, fewest, result)
}

fn name_of(service: &str) -> String {
    format!("shop-{service}-1")
}

fn versions(cluster: &SimulatedCluster) -> String {
    let mut all = all(cluster);
    all.retain(Container::is_running);
    String::from_iter(NAMES.map(|name| {
        let own = all.iter().find(|own| service_of(own) == name);
        own.map_or("-", |own| text(own, "version"))
    }))
}

#[tokio::test(start_paused = true)]
async fn up_changes_the_leader_once_in_any_order_of_starts() {
    for (project, is_version_5) in [(members(), false), (members(), true), (chain(), false)] {
        for leader in NAMES {
            let cluster = start(3, &project, leader).await;
            let mut compose = Compose::new(&cluster, 1, is_version_5);
            compose.waits = true;
            let up = with_programs(&cluster, compose.up(&project, 2));
            let result = with_elections(&cluster, || name_of(leader), up).await;
            assert_eq!(result, (1, 2, Ok(())), "{leader} {is_version_5}");
            assert_eq!(
                (versions(&cluster), all(&cluster).len()),
                ("222".to_owned(), 3)
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_becomes_the_leader_during_a_deploy_goes_last() {
    for is_version_5 in [false, true] {
        let (project, leader) = (members(), std::cell::Cell::new("three"));
        let cluster = start(3, &project, leader.get()).await;
        let switch = async {
            while versions(&cluster) == "111" {
                sleep(STEP).await;
            }
            let next = if versions(&cluster).starts_with('1') {
                "one"
            } else {
                "two"
            };
            cluster.set_leading(&name_of(leader.replace(next)), false);
            cluster.set_leading(&name_of(next), true);
        };
        let compose = Compose::new(&cluster, 1, is_version_5);
        let up = async { tokio::join!(with_programs(&cluster, compose.up(&project, 2)), switch).0 };
        let result = with_elections(&cluster, || name_of(leader.get()), up).await;
        assert_eq!(
            (result, versions(&cluster)),
            ((1, 2, Ok(())), "222".to_owned())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_waits_for_the_leader_alone_starts_after_its_deploy() {
    let mut project = chain();
    project.push(Spec::server("web").after("one", Condition::Healthy));
    let cluster = start(3, &project, "one").await;
    let compose = Compose::new(&cluster, 1, false);
    let up = with_programs(&cluster, compose.up(&project, 2));
    let is_new = |service: &str| {
        let mut all = all(&cluster).into_iter();
        all.any(|own| {
            service_of(&own) == service && text(&own, "version") == "2" && own.is_running()
        })
    };
    let watch = async {
        while !is_new("web") {
            sleep(STEP).await;
        }
        assert!(is_new("one"));
    };
    tokio::join!(up, watch).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_unhealthy_leader_keeps_running_while_another_member_is_unhealthy() {
    let cluster = start(3, &members(), "one").await;
    for name in ["shop-one-1", "shop-two-1"] {
        cluster.with_container(name, |engine, id| engine.set_unhealthy(id, true));
    }
    wait(3).await;
    let result = cluster.docker(0).act("restart", "shop-one-1").await;
    assert_refused(result, &["shop-one-1 must keep running"]);
}

#[tokio::test(start_paused = true)]
async fn up_replaces_an_unhealthy_leader_only_while_the_others_are_ready() {
    let (project, unhealthy) = (members(), ["shop-one-1", "shop-two-1"]);
    let cluster = start(3, &project, "one").await;
    for name in unhealthy {
        cluster.with_container(name, |engine, id| engine.set_unhealthy(id, true));
    }
    wait(3).await;
    let compose = Compose::new(&cluster, 1, false);
    let result = compose.up(&project[..1], 2).await;
    assert_refused(result, &["shop-one-1 must keep running"]);
    assert_eq!(versions(&cluster), "111");
}

/// Elects the member `two` 10 s after the stop of the leader `one`, which must not run until then.
async fn elect_slowly(cluster: &SimulatedCluster) {
    let runs = || !versions(cluster).starts_with('-');
    while runs() {
        sleep(STEP).await;
    }
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        assert!(!runs());
    }
    cluster.set_leading("shop-two-1", true);
    wait(3).await;
    assert!(runs());
}

#[tokio::test(start_paused = true)]
async fn a_stopped_leader_starts_only_when_another_member_leads() {
    for command in ["up", "restart", "move", "start", "restart after a stop"] {
        let project = members();
        let cluster = start(4, &project, "one").await;
        let (compose, docker) = (Compose::new(&cluster, 1, false), cluster.docker(2));
        let job = async {
            match command {
                "up" => compose.up(&project, 2).await.unwrap(),
                "restart" => docker.act("restart", "shop-one-1").await.unwrap(),
                "move" => {
                    let goal = MoveGoal::Containers {
                        containers: vec![name_of("one")],
                        to: None,
                    };
                    cluster.relocate_volumes(0, goal).await.unwrap();
                }
                _ => {
                    docker.act("stop", "shop-one-1").await.unwrap();
                    let verb = command.split(' ').next().unwrap();
                    docker.act(verb, "shop-one-1").await.unwrap();
                }
            }
        };
        tokio::join!(with_programs(&cluster, job), elect_slowly(&cluster));
        assert_eq!(cluster.status(0).await, "", "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_restart_of_a_leader_survives_a_prune_and_yields_to_a_stop() {
    for (request, expected) in [
        ("POST /containers/prune", "111"),
        ("POST /containers/shop-one-1/stop", "-11"),
    ] {
        let cluster = start(3, &members(), "one").await;
        let (docker, other) = (cluster.docker(1), cluster.docker(2));
        let disturb = async {
            wait(8).await;
            assert_eq!(versions(&cluster), "-11");
            other.send(request).await.unwrap();
            wait(5).await;
            cluster.set_leading("shop-two-1", true);
        };
        let restart = with_programs(&cluster, docker.act("restart", "shop-one-1"));
        let (result, ()) = tokio::join!(restart, disturb);
        assert_eq!(result.is_ok(), expected == "111", "{result:?}");
        wait(30).await;
        assert_eq!(versions(&cluster), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_restart_of_a_leader_outlasts_its_agent_and_its_engine() {
    for failure in ["agent", "engine", "power"] {
        let mut cluster = start(3, &members(), "one").await;
        let host = cluster.hosts_of("shop-one-1")[0];
        let docker = cluster.docker((host + 1) % 3);
        tokio::select! {
            result = docker.act("restart", "shop-one-1") => panic!("{result:?}"),
            () = wait(8) => assert_eq!(versions(&cluster), "-11"),
        }
        if failure == "power" {
            cluster.power_off(host).await;
            cluster.power_on(host).await;
        } else if failure == "engine" {
            cluster.hosts[host].engine.state().power_off();
            wait(120).await;
            cluster.hosts[host].engine.state().power_on();
        } else {
            cluster.stop_endpoint(host).await;
            cluster.start_endpoint(host).await;
        }
        cluster.set_leading("shop-two-1", true);
        wait(30).await;
        assert_eq!(versions(&cluster), "111", "{failure}");

        // A completed restart undoes no later stop.
        let docker = cluster.docker(host);
        docker.act("stop", "shop-one-1").await.unwrap();
        cluster.stop_endpoint(host).await;
        cluster.start_endpoint(host).await;
        wait(30).await;
        assert_eq!(versions(&cluster), "-11");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_returns_from_its_handover_after_the_death_of_the_entry_node() {
    let mut cluster = start(3, &members(), "one").await;
    let entry = cluster.hosts_of("shop-three-1")[0];
    let leader = cluster.hosts_of("shop-one-1")[0];
    let drain = cluster.relocate(entry, cluster.evacuation(leader, None), false);
    let stop = async {
        while !versions(&cluster).starts_with('-') {
            sleep(STEP).await;
        }
    };
    tokio::select! {
        result = drain => panic!("{result:?}"),
        () = stop => {}
    }
    cluster.power_off(entry).await;
    cluster.set_leading("shop-two-1", true);
    wait(10).await;
    assert!(versions(&cluster).starts_with("11"));
}

#[tokio::test(start_paused = true)]
async fn the_leader_alone_is_deployed_without_a_wait_for_the_others() {
    let cluster = start(3, &members(), "one").await;
    let (compose, project) = (Compose::new(&cluster, 1, true), members());
    with_programs(&cluster, compose.up(&project[..1], 2))
        .await
        .unwrap();
    assert_eq!(versions(&cluster), "211");
}

#[tokio::test(start_paused = true)]
async fn a_broken_version_never_reaches_the_leader_and_its_victim_is_repaired_first() {
    let cluster = start(3, &members(), "one").await;
    let (compose, mut broken) = (Compose::new(&cluster, 1, true), members());
    broken
        .iter_mut()
        .for_each(|spec| spec.flaw = Some(Flaw::NeverReady));
    let deploys = async {
        assert_refused(compose.up(&broken, 2).await, &["shop-two-1"]);
        wait(60).await;
        assert_eq!(versions(&cluster), "121", "{:?}", containers(&cluster));
        let mut project = members();
        project.swap(1, 2);
        compose.up(&project, 3).await
    };
    let (elections, _, result) = with_elections(
        &cluster,
        || name_of("one"),
        with_programs(&cluster, deploys),
    )
    .await;
    assert_eq!(
        (elections, result, versions(&cluster)),
        (1, Ok(()), "333".to_owned())
    );
}

#[tokio::test(start_paused = true)]
async fn a_rollback_and_a_restart_of_the_project_change_the_leader_once() {
    for is_rollback in [true, false] {
        let cluster = start(3, &members(), "three").await;
        let (compose, project) = (Compose::new(&cluster, 0, false), members());
        let job = async {
            compose.up(&project, 2).await.unwrap();
            wait(30).await;
            cluster.set_leading("shop-one-1", true);
            wait(3).await;
            let change = async {
                if is_rollback {
                    cluster
                        .roll_back_shop(1, PREVIOUS.confirm_data(true))
                        .await
                        .unwrap();
                } else {
                    let (docker, names) = (cluster.docker(1), NAMES.map(name_of));
                    let restarts = join_all(names.iter().map(|name| docker.act("restart", name)));
                    assert_eq!(restarts.await, [Ok(()), Ok(()), Ok(())]);
                }
            };
            with_elections(&cluster, || name_of("one"), change).await
        };
        assert_eq!(
            with_programs(&cluster, job).await,
            (1, 2, ()),
            "{is_rollback}"
        );
        assert_eq!(versions(&cluster), if is_rollback { "111" } else { "222" });
    }
}

pub(crate) fn spec(name: &str, version: &str) -> ServiceSpec {
    let mut container = ContainerSpec::image(SLOW).env("VERSION", version);
    (container.labels).extend(LABELS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    ServiceSpec::new(format!("shop/{name}"), container).stop_first(true)
}

#[tokio::test(start_paused = true)]
async fn the_service_api_changes_the_leader_once_for_concurrent_calls_and_for_replicas() {
    for (names, replicas) in [(&NAMES[..], 1), (&NAMES[..1], 3)] {
        let cluster = &SimulatedCluster::with_images().await;
        let apply_all = async |version: &str| {
            let specs = Vec::from_iter(
                names
                    .iter()
                    .map(|name| spec(name, version).replicas(replicas)),
            );
            let applies = specs
                .iter()
                .enumerate()
                .map(|(host, spec)| cluster.apply(host, spec));
            for result in join_all(applies).await {
                result.unwrap();
            }
        };
        apply_all("1").await;
        assert_eq!(hosts_of_members(cluster).len(), 3);
        cluster.set_leading("shop-one-1", true);
        wait(3).await;
        assert_eq!(
            with_elections(cluster, || name_of("one"), apply_all("2")).await,
            (1, 2, ())
        );

        all(cluster)
            .iter()
            .for_each(|own| cluster.set_leading(&own.name, own.name == "shop-one-1"));
        wait(3).await;
        let restart = async {
            cluster
                .api(0)
                .restart("shop/one")
                .await
                .unwrap()
                .finished()
                .await
                .map(drop)
                .unwrap()
        };
        assert_eq!(
            with_elections(cluster, || name_of("one"), restart).await,
            (1, 2, ())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_of_all_members_takes_the_leader_last() {
    let cluster = start(6, &members(), "one").await;
    let goal = MoveGoal::Containers {
        containers: NAMES.map(name_of).into(),
        to: None,
    };
    let moves = with_programs(&cluster, cluster.relocate_volumes(0, goal));
    let (elections, fewest, lines) = with_elections(&cluster, || name_of("one"), moves).await;
    let lines = lines.unwrap();
    assert_eq!(
        (elections, fewest, lines.matches(" moved ").count()),
        (1, 2, 3),
        "{lines}"
    );
    assert_eq!(hosts_of_members(&cluster).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn on_patch_day_each_member_stays_and_the_leader_hands_over_before_its_reboot() {
    let cluster = start(3, &members(), "one").await;
    for (name, elections) in [("two", 0), ("one", 1)] {
        let goal = cluster.evacuation(cluster.hosts_of(&name_of(name))[0], None);
        let drain = with_programs(&cluster, cluster.relocate(0, goal, false));
        let (count, _, lines) = with_elections(&cluster, || name_of("one"), drain).await;
        let lines = lines.unwrap();
        assert!(
            lines.lines().all(|line| line.contains(" refused ")),
            "{lines}"
        );
        assert_eq!(
            (count, lines.matches("has handed over").count()),
            (elections, elections)
        );
    }
    // Nothing elects a leader here.
    let leader = cluster.node(0).groups()[0]
        .leader()
        .unwrap()
        .container
        .to_string();
    let goal = cluster.evacuation(cluster.hosts_of(&leader)[0], None);
    let lines = with_programs(&cluster, cluster.relocate(0, goal, false)).await;
    assert!(
        lines
            .unwrap()
            .contains("no other member has become the leader")
    );
    assert_eq!(versions(&cluster), "111");
    cluster.docker(0).act("stop", "shop-three-1").await.unwrap();
    let goal = cluster.evacuation(cluster.hosts_of("shop-one-1")[0], None);
    let lines = cluster.relocate(0, goal, false).await.unwrap();
    assert!(
        lines.contains("shop-three-1 of its group is stopped"),
        "{lines}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_drain_fails_for_an_unhealthy_member_while_the_host_of_another_one_is_dead() {
    let mut cluster = start(3, &members(), "one").await;
    let [entry, drained, dead] = NAMES.map(|name| cluster.hosts_of(&name_of(name))[0]);
    cluster.with_container("shop-two-1", |engine, id| engine.set_unhealthy(id, true));
    cluster.power_off(dead).await;
    wait(30).await;
    let drain = cluster.relocate(entry, cluster.evacuation(drained, None), false);
    let lines = drain.await.unwrap();
    assert!(lines.contains("shop-three-1 does not run"), "{lines}");
}

#[tokio::test(start_paused = true)]
async fn a_drain_fails_if_two_members_would_stay_on_the_host() {
    let cluster = SimulatedCluster::with_images().await;
    let members = [("one", 0), ("two", 1), ("three", 1)].map(|(name, host)| {
        let service = Service::with_volume(name).on(host);
        service.label("arpanet.group", "db")
    });
    cluster.compose_up(0, &members).await;
    wait(30).await;
    let drain = cluster.relocate(0, cluster.evacuation(1, None), false);
    let lines = drain.await.unwrap();
    assert!(lines.contains("shop-two-1 is on the same host"), "{lines}");
}
