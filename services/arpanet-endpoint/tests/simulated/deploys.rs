//! Compose replaces containers that start first.

use std::collections::BTreeSet;
use std::time::Duration;

use arpanet_core::discovery::Health;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::{Service, assert_refused, id};
use crate::cluster::SimulatedCluster;

pub(crate) fn web(version: &str) -> Service {
    Service::stateless("web", 3).label("version", version)
}

fn with_check(mut service: Service, test: &[&str]) -> Service {
    service.body["Healthcheck"] = json!({"Test": test});
    service
}

/// Returns the name, the version and the state of all containers on the engines.
pub(crate) fn containers(cluster: &SimulatedCluster) -> Vec<String> {
    let mut all = Vec::new();
    for host in &cluster.hosts {
        all.extend(host.containers().iter().map(|it| {
            let version = it.body["Labels"]["version"].as_str().unwrap_or_default();
            format!("{} {version} {}", it.name, it.state)
        }));
    }
    all.sort();
    all
}

pub(crate) fn running(version: &str) -> Vec<String> {
    (1..=3)
        .map(|it| format!("shop-web-{it} {version} running"))
        .collect()
}

pub(crate) async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    cluster.docker(0).up(&[web("1")]).await.unwrap();
    cluster.settle().await;
    cluster
}

/// Interrupts an `up` while its second replica starts. A container without a check or a port is ready after 3 s.
async fn interrupt(cluster: &SimulatedCluster, service: Service) {
    let (docker, services) = (cluster.docker(0), [service]);
    let result = timeout(Duration::from_secs(5), docker.up(&services)).await;
    assert!(result.is_err(), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn clients_find_three_replicas_at_any_time_and_their_first_addresses_stay() {
    let cluster = start().await;
    let addresses = async || {
        let instances = cluster.node(2).instances().await.unwrap().into_iter();
        let serving =
            instances.filter(|it| it.health == Health::Passing && it.names().any(|it| it == "web"));
        BTreeSet::from_iter(serving.map(|it| it.ip))
    };
    let (first, mut seen) = (addresses().await, BTreeSet::new());
    for version in 2..7 {
        let (docker, services) = (
            cluster.docker(version % 3),
            [web(&version.to_string()).on(version / 3)],
        );
        let observe = async {
            loop {
                let (current, redirects) = (
                    addresses().await,
                    cluster.world.overlay(cluster.hosts[2].address).redirects(),
                );
                let listed = cluster
                    .docker(1)
                    .send("GET /containers/json")
                    .await
                    .unwrap();
                assert!(
                    current.len() >= 3 && listed.as_array().unwrap().len() >= 3,
                    "{:?}",
                    containers(&cluster)
                );
                let reached = first
                    .iter()
                    .map(|ip| redirects.get(ip).map_or(*ip, |it| it.ip()));
                let claimed = cluster.node(2).instances().await.unwrap();
                assert!(
                    reached
                        .into_iter()
                        .all(|ip| claimed.iter().any(|it| it.ip == ip)),
                    "{redirects:?}"
                );
                seen.extend(current);
                sleep(Duration::from_millis(70)).await;
            }
        };
        tokio::select! {
            result = docker.up(&services) => result.unwrap(),
            () = observe => {}
        }
        assert_eq!(containers(&cluster), running(&version.to_string()));
    }
    assert_eq!(seen.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_broken_version_is_rolled_back_and_a_later_one_works() {
    let (cluster, mut exits) = (start().await, web("2"));
    exits.body["Cmd"] = json!(["exit 3"]);
    for (service, cause) in [
        (exits.clone(), "has exited with code 3"),
        (exits.restarting().scale(5), "has exited with code 3"),
        (
            with_check(web("2"), &["CMD", "exit", "1"]),
            "within 3m (the label arpanet.update.timeout sets this time): its health check exits with code 1",
        ),
        (
            with_check(web("2"), &["CMD", "cat2"]).label("arpanet.update.timeout", "'5s'"),
            "within 5s",
        ),
    ] {
        assert_refused(
            cluster.docker(1).up(&[service]).await,
            &["shop/web was rolled back", cause],
        );
        assert_eq!(containers(&cluster), running("1"));
    }
    cluster
        .docker(2)
        .up(&[with_check(web("3"), &["CMD", "exit", "0"])])
        .await
        .unwrap();
    assert_eq!(containers(&cluster), running("3"));
}

#[tokio::test(start_paused = true)]
async fn the_replaced_replicas_return_if_a_later_one_fails() {
    let cluster = start().await;
    let crash = async {
        sleep(Duration::from_secs(8)).await;
        for host in &cluster.hosts {
            let state = &mut *host.engine.state();
            let next = state
                .containers
                .values()
                .find(|it| it.name.contains(".next-") && it.is_running());
            next.map(|it| it.id.clone()).inspect(|id| state.exit(id, 1));
        }
    };
    let (docker, services) = (cluster.docker(0), [web("2")]);
    assert_refused(
        tokio::join!(docker.up(&services), crash).0,
        &["rolled back: ", "code 1"],
    );
    assert_eq!(containers(&cluster), running("1"));
}

#[tokio::test(start_paused = true)]
async fn a_rollback_at_the_deadline_names_an_exit_whose_event_is_late() {
    let cluster = start().await;
    let exit_without_event = async {
        sleep(Duration::from_secs(2)).await;
        for host in &cluster.hosts {
            for container in host.engine.state().containers.values_mut() {
                if container.name.contains(".next-") && container.is_running() {
                    container.state = "restarting";
                }
            }
        }
    };
    let unready = with_check(web("2"), &["CMD", "exit", "1"]);
    let services = [unready.label("arpanet.update.timeout", "4s")];
    let docker = cluster.docker(0);
    assert_refused(
        tokio::join!(docker.up(&services), exit_without_event).0,
        &["rolled back: ", "has exited"],
    );
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_deploy_is_reported_and_each_command_ends_it() {
    for command in ["up", "other version", "revert", "stop", "rm", "down"] {
        let cluster = start().await;
        interrupt(&cluster, web("2")).await;
        sleep(Duration::from_secs(70)).await;
        assert_eq!(cluster.resolve(1, "web").await.len(), 3);
        let status = cluster.status(1).await;
        assert!(
            status.contains("the deploy of shop/web is stuck after 2 of 3 replicas"),
            "{status}"
        );

        let docker = cluster.docker(1);
        let expected = match command {
            "up" => docker.up(&[web("2")]).await.map(|()| running("2")),
            "other version" => docker.up(&[web("3")]).await.map(|()| running("3")),
            "revert" => docker.up(&[web("1")]).await.map(|()| running("1")),
            "stop" => {
                docker.stop().await.unwrap();
                assert!(
                    containers(&cluster)
                        .iter()
                        .all(|it| !it.ends_with("running"))
                );
                docker.up(&[web("2")]).await.map(|()| running("2"))
            }
            "rm" => {
                docker.remove_stopped().await.unwrap();
                sleep(Duration::from_secs(5)).await;
                assert_eq!(cluster.resolve(1, "web").await.len(), 3);
                assert!(
                    containers(&cluster)
                        .iter()
                        .all(|it| it.ends_with("running"))
                );
                docker.remove_service("web").await.map(|()| Vec::new())
            }
            _ => docker.down(&[]).await.map(|()| Vec::new()),
        };
        assert_eq!(containers(&cluster), expected.unwrap(), "{command}");
        cluster.settle().await;
        assert_eq!(cluster.status(1).await, "", "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_while_a_successor_starts_causes_no_rollback() {
    let cluster = start().await;
    interrupt(&cluster, web("2")).await;
    let docker = cluster.docker(1);
    let listed = docker
        .list(json!({"label": ["com.docker.compose.project"]}))
        .await;
    try_join_all(listed.iter().map(|it| docker.act("stop", id(it))))
        .await
        .unwrap();
    sleep(Duration::from_secs(20)).await;
    let all = containers(&cluster);
    assert!(
        all.len() == 3
            && all
                .iter()
                .all(|it| it.contains(" 2 ") && !it.ends_with("running")),
        "{all:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_short_partition_only_delays_a_deploy() {
    for host in [1, 2] {
        let cluster = start().await;
        let partition = async {
            sleep(Duration::from_secs(1)).await;
            cluster.cut(host).await;
            sleep(Duration::from_secs(5)).await;
            cluster.heal().await;
        };
        let (docker, services) = (cluster.docker(0), [web("2")]);
        tokio::join!(docker.up(&services), partition).0.unwrap();
        assert_eq!(containers(&cluster), running("2"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_an_agent_at_any_step_only_delays_a_deploy() {
    let version = |number: usize| [web(&number.to_string()).scale(2).label("secret", "").on(2)];
    let cluster = SimulatedCluster::start().await;
    cluster.docker(0).up(&version(0)).await.unwrap();
    for step in 0.. {
        cluster.settle().await;
        let (paused, docker) = (
            cluster.hosts[2].engine.state().pause_after(step),
            cluster.docker(0),
        );
        let restart = async {
            let pause = timeout(Duration::from_secs(60), paused).await.ok()?;
            cluster.stop_endpoint(2).await;
            drop(pause);
            sleep(Duration::from_secs(2)).await;
            cluster.start_endpoint(2).await;
            for _ in 0..100 {
                sleep(Duration::from_millis(100)).await;
                assert!(cluster.resolve(1, "web").await.len() >= 2, "step {step}");
            }
            Some(())
        };
        let services = version(step + 1);
        let (result, restarted) = tokio::join!(docker.up(&services), restart);
        assert_eq!(
            (result, containers(&cluster)),
            (Ok(()), running(&(step + 1).to_string())[..2].to_vec()),
            "step {step}"
        );
        if restarted.is_none() {
            return assert!(step > 10);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn former_addresses_stay_redirected_while_a_restarted_agent_waits_for_its_engine() {
    let cluster = start().await;
    cluster.docker(0).up(&[web("2")]).await.unwrap();
    cluster.settle().await;
    let (world, restarted) = (&cluster.world, cluster.hosts[2].address);
    let redirects = || world.overlay(cluster.hosts[0].address).redirects();
    let before = redirects();
    assert_eq!(before.len(), 3);
    // Docker's network driver reserves the address of each container. The simulated engine does not use it.
    for target in before.values() {
        let (net, ip) = (target.net().unwrap(), Some(target.ip()));
        let _refused_for_other_nodes = cluster.node(2).plumbing().reserve(net, ip).await;
    }
    assert_eq!(cluster.node(2).plumbing().reserved_addresses().len(), 1);

    world.kill_agent(restarted);
    world.stop_engine(restarted);
    let (node, stored) = (world.cluster(restarted), world.store(restarted).load());
    node.resume(stored.unwrap().unwrap()).await.unwrap();
    for _ in 0..2 {
        cluster.settle().await;
        assert_eq!(redirects(), before);
        sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_nodes_roll_back_after_the_loss_of_the_entry_node() {
    let (mut cluster, on_others) = (SimulatedCluster::start().await, |it: Service| {
        it.label("arpanet.node", "!0.1")
    });
    cluster.docker(0).up(&[on_others(web("1"))]).await.unwrap();
    cluster.settle().await;
    interrupt(
        &cluster,
        on_others(with_check(web("2"), &["CMD", "exit", "1"])),
    )
    .await;
    cluster.power_off(0).await;
    sleep(Duration::from_secs(200)).await;
    assert_eq!(containers(&cluster), running("1"));
}

#[tokio::test(start_paused = true)]
async fn a_deploy_continues_after_a_power_cut_of_all_nodes() {
    let mut cluster = SimulatedCluster::start().await;
    cluster
        .docker(0)
        .up(&[web("1").restarting()])
        .await
        .unwrap();
    cluster.settle().await;
    interrupt(&cluster, web("2").restarting()).await;
    for host in 0..3 {
        cluster.power_off(host).await;
    }
    for host in 0..3 {
        cluster.power_on(host).await;
    }
    sleep(Duration::from_secs(20)).await;
    assert_eq!(
        cluster.resolve(0, "web").await.len(),
        3,
        "{:?}",
        containers(&cluster)
    );
    cluster
        .docker(2)
        .up(&[web("2").restarting()])
        .await
        .unwrap();
    assert_eq!(containers(&cluster), running("2"));
}

#[tokio::test(start_paused = true)]
async fn a_version_that_restarts_repeatedly_is_replaced() {
    let cluster = SimulatedCluster::start().await;
    let docker = cluster.docker(0);
    docker.up(&[web("1").restarting()]).await.unwrap();
    for host in &cluster.hosts {
        let mut engine = host.engine.state();
        for id in Vec::from_iter(engine.containers.keys().cloned()) {
            engine.exit(&id, 1);
        }
    }
    docker.up(&[web("2").restarting()]).await.unwrap();
    assert_eq!(containers(&cluster), running("2"));
}

#[tokio::test(start_paused = true)]
async fn a_successor_that_compose_has_not_renamed_is_removed() {
    let cluster = start().await;
    let old = cluster.docker(0).inspect("shop-web-1").await.unwrap();
    let name = format!("{:.12}_shop-web-1", id(&old));
    for _ in 0..2 {
        cluster
            .docker(0)
            .create(&name, &web("2").container(1))
            .await
            .unwrap();
    }
    sleep(Duration::from_secs(70)).await;
    assert_eq!(containers(&cluster), running("1"));
    cluster.docker(0).down(&[]).await.unwrap();
    assert_eq!(containers(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn invalid_labels_are_refused_with_their_cause() {
    let cluster = SimulatedCluster::start().await;
    let first = |service: Service| service.label("arpanet.update", "start-first");
    let mut fixed = web("1");
    fixed.body["NetworkingConfig"] =
        json!({"EndpointsConfig": {"shop_default": {"IPAMConfig": {"IPv4Address": "10.1.0.9"}}}});
    for (service, cause) in [
        (
            web("1").label("arpanet.update.monitor", "11m"),
            "from 100ms to 10m",
        ),
        (
            web("1").label("arpanet.update.monitor", "soon"),
            "not a valid value of arpanet.update.monitor",
        ),
        (
            first(Service::with_anonymous_volume("db")),
            "remove the label",
        ),
        (first(fixed), "it has a fixed address"),
        (
            first(web("1").set("Devices", json!([{}]))),
            "it uses a device",
        ),
        (
            first(web("1").publish("192.0.2.1:80")),
            "it publishes a port at the address 192.0.2.1",
        ),
        (
            web("1").label("arpanet.update", "rolling"),
            "use start-first or stop-first",
        ),
        (
            web("1").label("arpanet.update.timeout", "2h"),
            "from 100ms to 60m",
        ),
    ] {
        assert_refused(cluster.docker(0).up(&[service]).await, &["400", cause]);
    }
    assert_eq!(containers(&cluster), [""; 0]);
}

/// Each node with a successor requests the lock of the service, and can be down when it gets it.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_while_it_waits_for_the_lock_blocks_no_deploy() {
    for lost in 0..3 {
        let cluster = start().await;
        let (docker, services) = (cluster.docker((lost + 1) % 3), [web("2")]);
        let cut = async {
            // The first successor holds the lock until the other nodes have noticed the loss.
            let is_starting = || {
                containers(&cluster)
                    .iter()
                    .any(|it| it.ends_with(" 2 running"))
            };
            while !is_starting() {
                sleep(Duration::from_millis(100)).await;
            }
            let pauses = Vec::from_iter(
                cluster
                    .hosts
                    .iter()
                    .map(|it| it.engine.state().pause_after(0)),
            );
            sleep(Duration::from_secs(7)).await;
            cluster.cut(lost).await;
            drop(pauses);
        };
        let _ = tokio::join!(docker.up(&services), cut);
        docker.up(&[web("3")]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_container_of_a_hook_gets_no_alias_of_a_service_that_runs() {
    let cluster = start().await;
    for (service, aliases) in [("web", json!(null)), ("new", json!(["new"]))] {
        let mut hook = Service::stateless(service, 1)
            .on(0)
            .label("com.docker.compose.hook", "pre_start");
        hook = hook
            .label("com.docker.compose.project", "shop")
            .label("com.docker.compose.service", service);
        hook.body["NetworkingConfig"] =
            json!({"EndpointsConfig": {"shop_default": {"Aliases": [service]}}});
        cluster.docker(0).run(&hook).await.unwrap();
        let state = cluster.hosts[0].engine.state();
        let endpoints = &state.find(service).unwrap().body["NetworkingConfig"]["EndpointsConfig"];
        assert_eq!(endpoints["shop_default"]["Aliases"], aliases);
    }
}
