//! The name and the ports of a group with the label `arpanet.leader`.

use std::time::Duration;

use arpanet_client::problems::ProblemKind;
use arpanet_core::cluster::StateChange;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::ingress::InstanceState;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{AppAddr, Cluster, label};
use tokio::time::{sleep, timeout};

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};

const CHECK: &str = "http:8008/primary";
/// The container on each host.
const MEMBERS: [&str; 3] = ["shop-a-1", "shop-b-1", "shop-c-1"];

fn member(name: &'static str) -> Service {
    let service = Service::with_volume(name).restarting();
    service
        .label(label::GROUP, "db")
        .label(label::LEADER, CHECK)
}

/// Starts three standbys with a port of ingress and a published one.
async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    let members = [("a", 0), ("b", 1), ("c", 2)].map(|(name, host)| {
        let service = member(name).on(host).publish("5433");
        service.label(label::INGRESS, "5432:5432")
    });
    cluster.docker(0).up(&members).await.unwrap();
    wait(2).await;
    cluster
}

/// Asserts that the name and both ports lead to this host's member, as these hosts see it.
async fn assert_leader(cluster: &SimulatedCluster, hosts: &[usize], leader: Option<usize>) {
    for host in hosts {
        let (node, expected) = (cluster.node(*host), Vec::from_iter(leader));
        assert_eq!(cluster.resolve(*host, "db").await, expected, "on {host}");
        let ports = [node.ingress(), node.published_ports()].concat();
        assert_eq!(ports.len(), 2);
        for port in ports {
            let usable = port
                .instances
                .iter()
                .filter(|own| own.state != InstanceState::Standby);
            let usable = Vec::from_iter(usable.map(|own| usize::from(own.node.index()) - 1));
            assert_eq!(usable, expected, "on {host}: {port:?}");
            assert_eq!((port.service.as_str(), port.problems.len()), ("shop/db", 0));
        }
    }
}

/// Starts a new agent on a host whose agent was killed.
async fn resume(cluster: &SimulatedCluster, host: usize) -> Cluster {
    let (world, address) = (&cluster.world, cluster.hosts[host].address);
    let (node, stored) = (world.cluster(address), world.store(address).load());
    node.resume(stored.unwrap().unwrap()).await.unwrap();
    node
}

fn address_of(cluster: &SimulatedCluster, host: usize) -> AppAddr {
    cluster.node(0).group("shop/@db").members[host].addresses[0]
}

fn resets(cluster: &SimulatedCluster, host: usize) -> Vec<AppAddr> {
    let overlay = cluster.world.overlay(cluster.hosts[host].address);
    overlay.reset_servers()
}

#[tokio::test(start_paused = true)]
async fn the_name_and_the_ports_follow_a_change_of_leader() {
    let cluster = start().await;
    assert_leader(&cluster, &[0, 1, 2], None).await;
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], Some(1)).await;
    assert_eq!(cluster.resolve(0, "c").await, [2]);
    assert_eq!(cluster.resolve(0, "db.shop-default").await, [1]);

    // A single failed check closes the name, and costs no connection.
    cluster.set_leading(MEMBERS[1], false);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], None).await;
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    assert_eq!(resets(&cluster, 0), []);

    let mut events = cluster.node(0).state_events_after(None).await;
    cluster.set_leading(MEMBERS[1], false);
    wait(3).await;
    assert_eq!(cluster.status(0).await, "");
    cluster.set_leading(MEMBERS[2], true);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], Some(2)).await;
    wait(30).await;
    for host in 0..3 {
        assert_eq!(resets(&cluster, host), [address_of(&cluster, 1)]);
    }
    let mut leaders = Vec::new();
    while let Ok(Some(event)) = timeout(Duration::from_secs(1), events.next()).await {
        if let StateChange::Leader { group, passing, .. } = event.change {
            let names = passing.iter().map(|member| member.container.as_str());
            leaders.push(format!("{group}: {}", String::from_iter(names)));
        }
    }
    assert!(
        leaders.ends_with(&["shop/db: ", "shop/db: shop-c-1"].map(str::to_owned)),
        "{leaders:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_reset_is_repeated() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    cluster.world.set_error_rate(1.0);
    cluster.set_leading(MEMBERS[1], false);
    cluster.set_leading(MEMBERS[2], true);
    wait(5).await;
    // A failed call can have had its effect.
    let failed = resets(&cluster, 2).len();
    cluster.world.set_error_rate(0.0);
    wait(60).await;
    assert!(resets(&cluster, 2)[failed..].contains(&address_of(&cluster, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_leader_is_a_problem_and_keeps_its_name() {
    let cluster = start().await;
    wait(10).await;
    let problems = cluster.problems(2).await;
    let found = Vec::from_iter(problems.iter().map(|own| (own.kind, own.projects.join(""))));
    assert_eq!(found, [(ProblemKind::Leader, "shop".to_owned())]);
    assert!(problems[0].message.contains("shop/db has no leader"));

    cluster.docker(0).stop().await.unwrap();
    wait(20).await;
    assert_eq!(cluster.status(2).await, "");
    let declared = cluster.endpoint(2).declared_names().borrow().clone();
    assert!(
        declared.values().any(|names| names.contains("@db")),
        "{declared:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn nobody_gets_two_leaders() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[0], true);
    wait(1).await;
    cluster.set_leading(MEMBERS[2], true);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], None).await;
    wait(12).await;
    let both = [0, 2].map(|host| address_of(&cluster, host));
    let reset = resets(&cluster, 1);
    assert!(
        reset.len() == 2 && both.iter().all(|addr| reset.contains(addr)),
        "{reset:?}"
    );
    assert!(
        cluster
            .status(1)
            .await
            .contains("shop/db has several leaders")
    );

    cluster.set_leading(MEMBERS[2], false);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], Some(0)).await;
    assert_eq!(
        (cluster.status(1).await, resets(&cluster, 1)),
        (String::new(), reset)
    );
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_loses_its_clients_when_another_one_passes() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[2], true);
    wait(1).await;
    let former = address_of(&cluster, 2);
    cluster.cut(2).await;
    assert_leader(&cluster, &[0, 1], None).await;
    assert_eq!(resets(&cluster, 0), []);
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    assert_leader(&cluster, &[0, 1], Some(1)).await;
    assert_eq!(resets(&cluster, 0), [former]);

    // It still claims to lead when it returns.
    cluster.heal().await;
    assert_leader(&cluster, &[0, 1, 2], None).await;
    cluster.set_leading(MEMBERS[2], false);
    wait(1).await;
    assert_leader(&cluster, &[0, 1, 2], Some(1)).await;
    assert!(resets(&cluster, 2).contains(&former));
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_has_missed_a_switchover_resets_its_clients() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    let (world, former) = (&cluster.world, address_of(&cluster, 1));
    world.kill_agent(cluster.hosts[0].address);
    cluster.set_leading(MEMBERS[1], false);
    cluster.set_leading(MEMBERS[2], true);
    wait(5).await;
    let _node = resume(&cluster, 0).await;
    wait(2).await;
    assert_eq!(resets(&cluster, 0), [former]);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_without_its_engine_retracts_its_leader() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[2], true);
    wait(1).await;
    cluster.world.kill_agent(cluster.hosts[2].address);
    cluster.world.stop_engine(cluster.hosts[2].address);
    let _node = resume(&cluster, 2).await;
    cluster.set_leading(MEMBERS[1], true);
    wait(1).await;
    assert_leader(&cluster, &[0, 1], Some(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_rebooted_leader_gets_no_grace() {
    let mut cluster = start().await;
    cluster.set_leading(MEMBERS[2], true);
    wait(1).await;
    cluster.power_off(2).await;
    let other = cluster.node(0).clone();
    let watch = async {
        loop {
            assert_eq!(other.group("shop/@db").leader(), None);
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! { () = cluster.power_on(2) => {} () = watch => {} }
    assert_leader(&cluster, &[0, 1, 2], None).await;
}

#[tokio::test(start_paused = true)]
async fn a_drained_leader_keeps_the_name_and_no_former_address_is_redirected() {
    let cluster = start().await;
    cluster.set_leading(MEMBERS[1], true);
    cluster
        .node(1)
        .drain(cluster.hosts[1].address)
        .await
        .unwrap();
    wait(2).await;
    assert_leader(&cluster, &[0, 1, 2], Some(1)).await;

    let (node, name) = (cluster.hosts[2].address, MEMBERS[2].parse().unwrap());
    let former = ["10.1.0.200/24".parse().unwrap()];
    let plumbing = cluster.node(2).plumbing();
    plumbing.mark_ready(&name, &former).await.unwrap();
    wait(1).await;
    let claims = plumbing.claims_of(node, &name);
    assert!(
        claims.len() == 1 && claims[0].former_addresses.is_empty(),
        "{claims:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn up_refuses_a_group_whose_name_could_not_lead_to_its_leader() {
    let cluster = SimulatedCluster::with_images().await;
    let (docker, taken) = (
        cluster.docker(0),
        "the name db must lead only to the leader",
    );
    for (service, reason) in [
        (
            member("a").label(label::LEADER, "htp:/"),
            "arpanet.leader=htp:/ is invalid",
        ),
        (
            member("a").label(label::LEADER, "http:/primary"),
            "no port is known",
        ),
        (
            member("a").label(label::GROUP, "-db"),
            "must be a host name",
        ),
        (
            member("a").label(label::GROUP, "db.example.com"),
            "must be a host name",
        ),
        (
            member("a").set("NetworkMode", "bridge".into()),
            "in no network of the cluster",
        ),
        (member("a").label(label::SERVICE, "db"), taken),
        (member("db"), taken),
    ] {
        assert_refused(docker.up(&[service]).await, &[reason]);
    }
    assert!(docker.project().await.is_empty());
    let (plain, grouped) = (Service::stateless("db", 1), member("a"));
    for services in [[plain.clone(), grouped.clone()], [grouped, plain]] {
        assert_refused(docker.up(&services).await, &[taken, "shop-db-1 has it"]);
        docker.down(&[]).await.unwrap();
        wait(10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_service_of_the_api_has_a_leader_in_its_own_network() {
    let cluster = SimulatedCluster::with_images().await;
    for project in ["blog", "wiki"] {
        let container = ContainerSpec::image("healthy").label(label::GROUP, "db");
        let spec = ServiceSpec::new(format!("{project}/pg"), container).untrusted(true);
        let spec = spec.replicas(2).leader(CHECK.parse().unwrap());
        cluster.apply(0, &spec).await.unwrap();
    }
    cluster.set_leading("blog-pg-2", true);
    cluster.set_leading("wiki-pg-1", true);
    wait(1).await;
    let groups = cluster.node(1).groups();
    let leaders = Vec::from_iter(groups.iter().map(|group| group.leader().unwrap()));
    let names = Vec::from_iter(leaders.iter().map(|leader| leader.container.as_str()));
    assert_eq!(names, ["blog-pg-2", "wiki-pg-1"]);
    assert_ne!(leaders[0].addresses[0].net(), leaders[1].addresses[0].net());
}
