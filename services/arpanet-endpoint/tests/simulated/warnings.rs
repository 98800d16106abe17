//! The problems that remain while all containers run.

use std::sync::Arc;

use arpanet_client::problems::{Problem, ProblemKind, ProblemLevel};
use arpanet_testkit::engine::EngineState;
use serde_json::json;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};
use crate::deployments::web as spec;
use crate::deploys::{start, web};

async fn failed_deploys(cluster: &SimulatedCluster) -> Vec<Problem> {
    wait(5).await;
    let mut problems = cluster.all_problems(2).await;
    problems.retain(|problem| problem.kind == ProblemKind::DeployFailed);
    problems
}

#[tokio::test(start_paused = true)]
async fn a_failed_up_is_a_warning_of_its_project_until_the_next_release_or_for_a_day() {
    let (cluster, mut broken) = (start().await, web("2"));
    broken.body["Cmd"] = json!(["exit 3"]);
    let docker = cluster.docker(1);
    docker.begin_compose_run();
    docker.up(&[broken]).await.unwrap_err();
    drop(docker);
    let [problem] = &failed_deploys(&cluster).await[..] else {
        panic!("expected one problem")
    };
    assert_eq!(
        (problem.level, problem.degrades),
        (ProblemLevel::Warning, false)
    );
    assert_eq!(problem.projects, ["shop"]);
    assert!(
        problem
            .detail
            .as_ref()
            .unwrap()
            .contains("has exited with code 3")
    );

    for (hours, expected) in [(2, Some(ProblemLevel::Note)), (25, None)] {
        let mut state = cluster.state(2).await;
        let failures = &mut Arc::make_mut(&mut state.applications).failed_deploys;
        failures.get_mut("shop").unwrap().failed_at -= hours * 3600;
        assert_eq!(
            state.problems().first().map(|problem| problem.level),
            expected
        );
    }
    cluster.compose_up(0, &[web("3")]).await;
    assert_eq!(failed_deploys(&cluster).await, []);
}

#[tokio::test(start_paused = true)]
async fn a_failed_apply_is_a_warning_until_one_succeeds() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.apply(0, &spec("healthy", "1")).await.unwrap();
    cluster.apply(0, &spec("crashing", "2")).await.unwrap_err();
    assert_eq!(failed_deploys(&cluster).await.len(), 1);
    cluster.apply(0, &spec("healthy", "3")).await.unwrap();
    assert_eq!(failed_deploys(&cluster).await, []);
}

#[tokio::test(start_paused = true)]
async fn a_container_without_a_service_is_in_a_crash_loop_while_it_runs() {
    let cluster = start().await;
    let single = Service::stateless("single", 1).restarting();
    cluster.docker(0).run(&single).await.unwrap();
    let loops = || {
        let applications = cluster.node(2).applications();
        Vec::from_iter(applications.crash_loops.values().flatten().cloned())
    };
    for _ in 0..2 {
        wait(3).await;
        assert_eq!(loops(), [""; 0]);
        cluster.with_container("single", EngineState::crash_once);
    }
    wait(3).await;
    assert_eq!(loops(), ["single"]);

    let mut state = cluster.state(2).await;
    let node = *state.applications.crash_loops.keys().next().unwrap();
    let created = json!({"secs_since_epoch": 1, "nanos_since_epoch": 0});
    let running = json!({"name": "single", "id": "ab".repeat(32), "spec": {"image": "app"}, "state": "running", "created": created});
    state.containers = vec![(node, serde_json::from_value(running).unwrap())];
    assert!(state.problems()[0].message.ends_with("restarts repeatedly"));
    wait(60).await;
    assert_eq!(loops(), [""; 0]);
}
