//! Two projects have a service `web`, and share a network.

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use serde_json::{Map, json};

use crate::client::Service;
use crate::cluster::{NETWORK, SimulatedCluster, wait};

async fn cluster_with_networks() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    for (name, subnet) in [("public", "10.7.0.0/24"), ("blog_default", "10.8.0.0/24")] {
        let plumbing = cluster.node(0).plumbing();
        let network = plumbing.add_network(name, subnet.parse().unwrap(), Default::default());
        network.await.unwrap();
    }
    cluster.settle().await;
    cluster
}

/// Creates a replica on the second host, as Compose does. Returns the warnings.
async fn create(cluster: &SimulatedCluster, name: &'static str, networks: &[&str]) -> String {
    let (project, service) = name.split_once('-').unwrap();
    let name = format!("{name}-1");
    let service = Service::stateless(service, 1).on(1);
    let mut body = service.container(1);
    body["Labels"]["com.docker.compose.project"] = project.into();
    body["HostConfig"]["NetworkMode"] = networks[0].into();
    let aliases = json!({"Aliases": [name, service.name, format!("{name}-Alias")]});
    let endpoints = (networks.iter()).map(|name| ((*name).to_owned(), aliases.clone()));
    body["NetworkingConfig"] = json!({"EndpointsConfig": Map::from_iter(endpoints)});
    let docker = cluster.docker(0);
    docker.create(&name, &body).await.unwrap();
    docker.warnings()
}

#[tokio::test(start_paused = true)]
async fn a_name_stays_in_its_network_until_its_containers_are_removed() {
    let mut cluster = cluster_with_networks().await;
    let expect = async |cluster: &SimulatedCluster, expected: &[&str]| {
        wait(5).await;
        let all = cluster.endpoint(2).declared_names().borrow().clone();
        assert_eq!(
            Vec::from_iter(all.get("10.8.0.0/24").into_iter().flatten()),
            expected
        );
    };
    let names = ["blog-web-1", "blog-web-1-alias", "web"];
    create(&cluster, "blog-web", &["blog_default"]).await;
    expect(&cluster, &names).await;
    for action in ["start", "stop"] {
        cluster.docker(0).act(action, "blog-web-1").await.unwrap();
        expect(&cluster, &names).await;
    }
    wait(30).await;
    for host in [1, 2] {
        cluster.power_off(host).await;
    }
    cluster.power_on(2).await;
    expect(&cluster, &names).await;
    let removal = cluster.docker(0).remove("blog-web-1", "force=1").await;
    removal.unwrap();
    expect(&cluster, &[]).await;
}

#[tokio::test(start_paused = true)]
async fn the_later_of_two_projects_with_a_name_gets_a_warning() {
    const WARNING: &str = "both have the name web, and share the network public";
    for is_blog_first in [true, false] {
        let cluster = cluster_with_networks().await;
        let blog = async || {
            let (web, front) = tokio::join!(
                create(&cluster, "blog-web", &["blog_default"]),
                create(&cluster, "blog-front", &["blog_default", "public"])
            );
            web + &front
        };
        let shop = async || create(&cluster, "shop-web", &[NETWORK, "public"]).await;
        let (first, second) = match is_blog_first {
            true => (blog().await, shop().await),
            false => (shop().await, blog().await),
        };
        assert!(!first.contains("wrong project"), "{first}");
        assert!(second.contains(WARNING), "{second}");

        for (name, has_warning) in [("wiki/app", false), ("news/web", true)] {
            let mut container = ContainerSpec::image("healthy");
            container.nets.push("public".parse().unwrap());
            let spec = ServiceSpec::new(name, container);
            let warnings = cluster.apply(2, &spec).await.unwrap().warnings.concat();
            assert_eq!(warnings.contains(WARNING), has_warning, "{warnings}");
        }
    }
}
