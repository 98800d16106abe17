//! Who gets a URL, and to which containers the proxy's connections lead.

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, label};
use arpanet_endpoint::Access;
use serde_json::json;

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::rollbacks::PREVIOUS;

pub(crate) const URL: &str = "https://shop.example.com";
pub(crate) const IMAGE: &str = "exposing";

/// Starts a cluster with a container on the first host that stands for the proxy.
pub(crate) async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    cluster.add_image(
        IMAGE,
        &json!({"ExposedPorts": {"8000/tcp": {}, "53/udp": {}}}),
    );
    let container = ContainerSpec::image(IMAGE).label(label::PROXY, "true");
    let container = container.ingress("443".parse().unwrap());
    let proxy = ServiceSpec::new("arpanet2-https/proxy", container).nodes("0.1");
    cluster.apply(0, &proxy).await.unwrap();
    cluster
}

pub(crate) fn web(url: &str) -> Service {
    let mut service = Service::stateless("web", 2).label(label::URL, url);
    service.body["Image"] = IMAGE.into();
    service
}

pub(crate) fn customer(project: &str, url: &str) -> ServiceSpec {
    let spec = ServiceSpec::new(format!("{project}/web"), ContainerSpec::image(IMAGE));
    spec.untrusted(true).url(url)
}

/// Returns each URL with its service, and the ports of the containers that the proxy reaches.
pub(crate) async fn routes(cluster: &SimulatedCluster) -> Vec<String> {
    wait(10).await;
    let plan = cluster.world.overlay("0.1").ingress_plan();
    Vec::from_iter(cluster.node(0).applications().urls.iter().map(|url| {
        let targets = plan.urls.get(&url.address).into_iter();
        let ports = Vec::from_iter(targets.flat_map(|it| it.targets.keys()).map(|it| it.port()));
        format!("{} {} {ports:?}", url.url, url.service)
    }))
}

#[tokio::test(start_paused = true)]
async fn a_host_name_belongs_to_its_project_until_down() {
    let cluster = start().await;
    let docker = cluster.docker(1);
    docker
        .up(&[web("HTTPS://Shop.Example.com/")])
        .await
        .unwrap();
    assert_eq!(
        routes(&cluster).await,
        [format!("{URL} shop/web [8000, 8000]")]
    );
    docker.stop().await.unwrap();
    assert_eq!(routes(&cluster).await, [format!("{URL} shop/web []")]);

    let rival = customer("acme", "http://shop.example.com/acme");
    let error = cluster.apply(2, &rival).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.to_string().contains("belongs to the project shop"));
    docker.down(&[]).await.unwrap();
    cluster.apply(2, &rival).await.unwrap();
    let expected = ["http://shop.example.com/acme acme/web [8000]"];
    assert_eq!(routes(&cluster).await, expected);
    assert_refused(docker.up(&[web(URL)]).await, &["the project acme"]);
    assert!(docker.project().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn one_of_two_concurrent_projects_gets_a_host_name() {
    let cluster = start().await;
    let [first, second] = ["acme", "blog"].map(|project| customer(project, URL));
    let (first, second) = tokio::join!(cluster.apply(1, &first), cluster.apply(2, &second));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?} {second:?}");
    assert_eq!(routes(&cluster).await.len(), 1);
    assert_eq!(cluster.api(0).list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_port_is_that_of_the_label_or_the_only_exposed_one() {
    let cluster = start().await;
    let (docker, mut service) = (cluster.docker(0), web(URL));
    service.body["ExposedPorts"] = json!({"3000/tcp": {}, "9090/tcp": {}});
    assert_refused(
        docker.up(&[service.clone()]).await,
        &["the ports 3000, 9090", "arpanet.port=3000"],
    );
    let without_port = Service::stateless("web", 1).label(label::URL, URL);
    assert_refused(docker.up(&[without_port]).await, &["exposes no port"]);
    docker
        .up(&[service.label(label::PORT, "3000")])
        .await
        .unwrap();
    assert_eq!(
        routes(&cluster).await,
        [format!("{URL} shop/web [3000, 3000]")]
    );
}

#[tokio::test(start_paused = true)]
async fn a_wrong_url_or_a_taken_port_changes_nothing() {
    let cluster = SimulatedCluster::with_images().await;
    let docker = cluster.docker(0);
    let own_proxy = Service::stateless("edge", 1).label(label::INGRESS, "443");
    let plain = Service::stateless("web", 1).label(label::PORT, "80");
    docker
        .up(&[own_proxy.clone(), plain.clone()])
        .await
        .unwrap();
    cluster.settle().await;
    let ids = async || Vec::from_iter(docker.project().await.iter().map(|it| it["Id"].clone()));
    let before = ids().await;
    for (url, cause) in [
        ("shop.example.com", "must begin with"),
        (URL, "shop/edge has the port 443"),
    ] {
        let services = [own_proxy.clone(), plain.clone().label(label::URL, url)];
        assert_refused(docker.up(&services).await, &[cause]);
        assert_eq!(ids().await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn a_url_follows_a_move_and_a_failover_but_no_single_command() {
    let mut cluster = start().await;
    let spec = customer("acme", URL).failover(true);
    cluster.apply(0, &spec).await.unwrap();
    let expected = [format!("{URL} acme/web [8000]")];
    let target = 1 + usize::from(cluster.hosts_of("acme-web-1") == [1]);
    let goal = cluster.to("acme-web-1", target);
    let moved = cluster.relocate(0, goal, false).await;
    assert_eq!(routes(&cluster).await, expected);
    assert_eq!(cluster.hosts_of("acme-web-1"), [target], "{moved:?}");

    cluster.run_command(&spec).await.unwrap();
    let hosts = cluster.hosts.iter();
    let mut commands =
        Vec::from_iter(hosts.flat_map(|it| it.engine.state().removed_containers.clone()));
    commands.retain(|it| it.body["Labels"]["com.docker.compose.oneoff"] == "True");
    assert_eq!(commands.len(), 1);
    assert_eq!(
        commands[0].body["Labels"][label::URLS]
            .as_str()
            .unwrap_or_default(),
        ""
    );

    cluster.power_off(target).await;
    wait(90).await;
    assert_eq!(routes(&cluster).await, expected);
    assert_eq!(cluster.node(0).applications().urls[0].running, 1);
}

#[tokio::test(start_paused = true)]
async fn a_rollback_keeps_access_rules_and_takes_other_directives_back() {
    let cluster = start().await;
    let spec = |version: &str, directives: &str| {
        let container = ContainerSpec::image(IMAGE).env("VERSION", version);
        let spec = ServiceSpec::new("shop/web", container);
        spec.url(URL).caddy(directives)
    };
    for (earlier, present, expected) in [
        ("encode gzip", "basic_auth Pears", "basic_auth Pears"),
        ("basic_auth Apples", "basic_auth Pears", "basic_auth Pears"),
        ("basic_auth Apples", "redir /shop", "basic_auth Apples"),
    ] {
        for own in [spec("1", earlier), spec("2", present)] {
            cluster.apply(0, &own).await.unwrap();
        }
        cluster.roll_back(1, "shop/web", PREVIOUS).await.unwrap();
        let stored = cluster.api(2).spec("shop/web", true).await.unwrap();
        assert_eq!(stored, spec("1", expected));
    }
}

#[tokio::test(start_paused = true)]
async fn directives_are_privileged_and_secret() {
    let cluster = start().await;
    let spec = customer("acme", URL).caddy("basic_auth Pears");
    let error = cluster.apply(0, &spec).await.unwrap_err();
    assert!(error.to_string().contains("untrusted"), "{error}");

    cluster.apply(0, &spec.untrusted(false)).await.unwrap();
    let view = cluster.client(1, Access::ReadOnly);
    let shown = [
        view.inspect("acme-web-1").await.unwrap().to_string(),
        json!(view.list(json!({})).await).to_string(),
        json!(cluster.api(1).spec("acme/web", false).await.unwrap()).to_string(),
        json!(*cluster.node(1).applications()).to_string(),
    ];
    for text in shown {
        assert!(text.contains(URL) && !text.contains("Pears"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn up_warns_about_a_shared_url() {
    let cluster = start().await;
    let (docker, mut twin) = (cluster.docker(0), web(URL));
    twin.name = "twin";
    docker.up(&[web(URL), twin]).await.unwrap();
    let warnings = docker.warnings();
    assert!(warnings.contains("shares the requests"), "{warnings}");
}

#[tokio::test(start_paused = true)]
async fn a_shared_url_keeps_the_access_rule_of_its_older_service() {
    let cluster = start().await;
    let (docker, guarded) = (
        cluster.docker(0),
        web(URL).label(label::CADDY, "basic_auth Pears"),
    );
    let directives = || cluster.node(0).applications().urls[0].directives.clone();
    docker.up(std::slice::from_ref(&guarded)).await.unwrap();
    let (rule, mut twin) = (directives(), web(URL).label(label::CADDY, "encode gzip"));
    twin.name = "twin";
    docker.up(&[guarded, twin]).await.unwrap();
    crate::cluster::wait(5).await;
    assert!(rule.is_some());
    assert_eq!(directives(), rule);
}
