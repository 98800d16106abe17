//! A command succeeds only when its URLs serve, and a URL outlasts the loss of its containers.

use std::time::Duration;

use arpanet_core::backup::RestoreRequest;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, label};
use serde_json::json;
use tokio::time::timeout;

use crate::backups::daily;
use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::rollbacks::PREVIOUS;
use crate::urls::{IMAGE, URL, customer, start, web};

const OPEN: &str = "0.0.0.0:8000";
const FIRST: &str = "shop-web-1";

fn listening(mut service: Service, addresses: &str) -> Service {
    service.body["Env"] = json!([format!("LISTEN={addresses}")]);
    service
}

fn with_data() -> Service {
    let service = Service::with_volume("web").label(label::URL, URL);
    service.label(label::PORT, "8000")
}

impl SimulatedCluster {
    fn listen(&self, name: &str, addresses: &[&str]) {
        self.with_container(name, |state, id| {
            let id = state.find(id).unwrap().id.clone();
            let parsed = addresses.iter().map(|text| text.parse().unwrap());
            state.containers.get_mut(&id).unwrap().listeners = Some(parsed.collect());
        });
    }

    /// Returns the directives of the first URL after each wait for the proxy since the last call.
    fn take_loads(&self) -> Vec<Option<String>> {
        let loads = self.hosts[0].engine.state().proxy_loads.replace(Vec::new());
        Vec::from_iter((loads.unwrap().iter()).map(|urls| urls[0].directives.clone()))
    }

    /// Returns whether each URL is paused.
    fn paused(&self) -> Vec<bool> {
        Vec::from_iter((self.node(0).applications().urls.iter()).map(|url| url.is_paused))
    }

    async fn assert_keeps_name(&self) {
        wait(20).await;
        assert_eq!(self.paused(), [true]);
        let error = self.apply(0, &customer("acme", URL)).await.unwrap_err();
        assert!(error.to_string().contains("the project shop"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_start_fails_with_the_cause_of_a_closed_port() {
    for (addresses, hint, field) in [
        ("0.0.0.0:80", "arpanet.port=80", "url_port to 80"),
        ("127.0.0.1:8000", "only at 127.0.0.1", "only at 127.0.0.1"),
        ("", "0.0.0.0:8000", "0.0.0.0:8000"),
    ] {
        let cluster = start().await;
        let (docker, service) = (cluster.docker(1), listening(web(URL), addresses));
        let cause = "accepts no connections at the port 8000";
        let project = [service, Service::stateless("worker", 1)];
        for _ in 0..3 {
            docker.begin_compose_run();
            assert_refused(docker.up(&project).await, &[cause, hint]);
            wait(60).await;
        }

        let single = listening(web("https://single.example.com"), addresses);
        assert_refused(cluster.docker(2).run(&single).await, &[cause, hint]);

        let container = ContainerSpec::image(IMAGE).env("LISTEN", addresses);
        let spec = ServiceSpec::new("acme/web", container).url("https://acme.example.com");
        let error = cluster.apply(1, &spec).await.unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains(field), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deploy_that_stops_first_fails_at_a_closed_port() {
    let stateless = web(URL).label(label::UPDATE, "stop-first").scale(1);
    for (service, is_undone) in [(stateless, true), (with_data(), false)] {
        let cluster = start().await;
        let docker = cluster.docker(1);
        docker
            .up(&[listening(service.clone(), OPEN)])
            .await
            .unwrap();
        wait(10).await;
        let broken = [listening(service, "0.0.0.0:80")];
        assert_refused(docker.up(&broken).await, &["arpanet.port=80"]);
        wait(180).await;
        let status = cluster.status(2).await;
        assert_eq!(status.contains("does not listen"), !is_undone, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_may_listen_late_and_only_after_a_later_service_has_started() {
    let cluster = start().await;
    let docker = cluster.docker(1);
    let mut early = listening(web(URL).scale(1), "");
    early.name = "app";
    let project = [early, Service::stateless("worker", 1)];
    let runs_worker = || {
        let mut all = cluster.hosts.iter().flat_map(|host| host.containers());
        all.any(|own| own.name == "shop-worker-1" && own.is_running())
    };
    // The second time, Compose starts containers that it has not created.
    for _ in 0..2 {
        let listen = async {
            while !runs_worker() {
                wait(1).await;
            }
            wait(100).await;
            cluster.listen("shop-app-1", &[OPEN]);
        };
        let up = async { docker.up(&project).await.unwrap() };
        tokio::join!(up, listen);
        wait(40).await;
        assert_eq!(cluster.status(0).await, "");
        docker.stop().await.unwrap();
        cluster.listen("shop-app-1", &[]);
        wait(30).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_port_that_closes_is_a_problem_until_it_opens() {
    let cluster = start().await;
    let project = [listening(web(URL), OPEN)];
    cluster.docker(1).up(&project).await.unwrap();
    wait(60).await;
    let inspections = || {
        let requests = (cluster.hosts.iter()).flat_map(|host| host.engine.state().requests.clone());
        requests
            .filter(|line| line.contains("/containers/"))
            .count()
    };
    let earlier = inspections();
    wait(120).await;
    assert_eq!(inspections(), earlier);

    cluster.listen(FIRST, &["127.0.0.1:8000"]);
    wait(40).await;
    let problems = cluster.problems(2).await;
    let [problem] = &problems[..] else {
        panic!("{problems:?}");
    };
    assert_eq!(problem.projects, ["shop"]);
    assert!(problem.hint.contains("only at 127.0.0.1"), "{problem:?}");
    let detail = problem.detail.as_ref().unwrap();
    assert!(detail.contains(FIRST) && !detail.contains("shop-web-2"));

    let host = cluster.hosts_of(FIRST)[0];
    cluster.stop_endpoint(host).await;
    cluster.start_endpoint(host).await;
    wait(20).await;
    assert_eq!(cluster.problems(2).await, problems);

    cluster.listen(FIRST, &[OPEN]);
    wait(20).await;
    assert_eq!(cluster.status(2).await, "");
}

#[tokio::test(start_paused = true)]
async fn only_a_command_that_changes_a_route_waits_for_the_proxy() {
    let cluster = start().await;
    let docker = cluster.docker(1);
    let version = |number: &str, directives: &str| {
        [(web(URL).label("version", number)).label(label::CADDY, directives)]
    };
    let present = || cluster.node(0).applications().urls[0].directives.clone();
    docker.up(&version("1", "encode gzip")).await.unwrap();
    assert_eq!(cluster.take_loads(), [present()]);
    docker.up(&version("2", "encode gzip")).await.unwrap();
    assert_eq!(cluster.take_loads(), []);
    docker.up(&version("3", "")).await.unwrap();
    assert_eq!(cluster.take_loads(), [None]);
    wait(10).await;
    cluster.roll_back(2, "shop/web", PREVIOUS).await.unwrap();
    assert!(present().is_some());
    assert_eq!(cluster.take_loads(), [present()]);

    let spec = customer("acme", "https://acme.example.com");
    cluster.apply(2, &spec).await.unwrap();
    assert_eq!(cluster.take_loads().len(), 1);
    cluster.apply(1, &spec.replicas(2)).await.unwrap();
    assert_eq!(cluster.take_loads(), []);
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_refuses_the_routes_fails_a_command_and_a_dead_one_does_not() {
    let mut cluster = start().await;
    cluster.hosts[0].engine.state().proxy_loads = None;
    let project = [web(URL).on(1)];
    assert_refused(
        cluster.docker(1).up(&project).await,
        &["refuses its routes"],
    );
    let spec =
        |project: &str| customer(project, &format!("https://{project}.example.com")).nodes("0.2");
    let error = cluster.apply(1, &spec("acme")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    cluster.power_off(0).await;
    cluster.apply(1, &spec("blog")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_new_wildcard_with_https_needs_a_dns_provider() {
    let cluster = start().await;
    let set_provider = |is_set| {
        for host in &cluster.hosts {
            host.engine.state().has_dns_provider = is_set;
        }
    };
    let (docker, wildcard) = (cluster.docker(1), || web("https://*.example.com"));
    set_provider(false);
    assert_refused(docker.up(&[wildcard()]).await, &["no DNS provider"]);
    let spec = customer("acme", "https://*.acme.test");
    cluster.apply(1, &spec).await.unwrap_err();
    docker.up(&[web("http://*.example.com")]).await.unwrap();
    assert_refused(docker.up(&[wildcard()]).await, &["no DNS provider"]);
    wait(10).await;
    set_provider(true);
    docker.up(&[wildcard()]).await.unwrap();
    set_provider(false);
    docker
        .up(&[wildcard().label("version", "2")])
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_url_is_paused_while_its_service_waits_for_a_restore() {
    let mut cluster = start().await;
    cluster.docker(0).up(&[with_data().on(2)]).await.unwrap();
    cluster.lose(2).await;
    cluster.assert_keeps_name().await;
    assert_refused(
        cluster.docker(0).up(&[with_data()]).await,
        &["would start without"],
    );
    cluster.assert_keeps_name().await;
    cluster.decline(0, "shop/web").await;
    cluster.docker(0).up(&[with_data()]).await.unwrap();
    assert_eq!(cluster.paused(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_url_is_paused_while_a_restore_has_stopped_its_service() {
    let mut cluster = start().await;
    cluster.enable_backups().await;
    cluster.compose_up(0, &[daily(with_data())]).await;
    cluster.write_data(FIRST, "table", "orders");
    let (backups, request) = (cluster.backups(0), RestoreRequest::new("shop/web"));
    backups.create("shop/web").await.unwrap();
    let (mut restore, mut was_paused) = (backups.restore(&request), false);
    while timeout(Duration::from_millis(1), &mut restore)
        .await
        .map(Result::unwrap)
        .is_err()
    {
        was_paused |= cluster.paused() == [true];
    }
    assert!(was_paused);
    assert_eq!(cluster.paused(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_stateless_service_keeps_its_url_after_the_loss_of_its_node_until_down() {
    let mut cluster = start().await;
    cluster.docker(2).up(&[web(URL).on(2)]).await.unwrap();
    wait(10).await;
    cluster.power_off(2).await;
    wait(30).await;
    // It might still serve, as while its agent restarts.
    assert_eq!(cluster.paused(), [false]);
    let address = cluster.hosts[2].address;
    cluster.node(0).forget(address).await.unwrap();
    cluster.assert_keeps_name().await;
    for host in [0, 1] {
        cluster.power_off(host).await;
        cluster.power_on(host).await;
    }
    cluster.assert_keeps_name().await;
    cluster.docker(1).down(&[]).await.unwrap();
    cluster.apply(0, &customer("acme", URL)).await.unwrap();
    wait(1).await;
    assert_eq!(cluster.paused(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_service_of_the_api_keeps_its_url_after_a_prune() {
    let cluster = start().await;
    let spec = customer("shop", URL);
    cluster.apply(1, &spec).await.unwrap();
    cluster.apply(1, &spec.clone().replicas(0)).await.unwrap();
    cluster.prune(cluster.hosts_of(FIRST)[0]).await;
    cluster.assert_keeps_name().await;
    cluster.apply(1, &spec).await.unwrap();
    assert_eq!(cluster.paused(), [false]);
}

#[tokio::test(start_paused = true)]
async fn a_closed_port_that_directives_name_is_reported() {
    let cluster = start().await;
    let login = listening(Service::stateless("login", 1), "0.0.0.0:81");
    let site = web(URL).label(label::CADDY, "forward_auth login:80");
    let docker = cluster.docker(0);
    docker.up(&[login]).await.unwrap();
    wait(60).await;
    let project = [site];
    for _ in 0..2 {
        docker.begin_compose_run();
        let cause = "port 80, which directives name";
        assert_refused(docker.up(&project).await, &[cause]);
        wait(60).await;
    }

    let spec = ServiceSpec::new("shop/api", ContainerSpec::image(IMAGE));
    let spec = spec.url("https://api.example.com");
    wait(60).await;
    for (address, cause) in [
        ("login:80", "port 80, which directives name"),
        ("logn:81", "shop/logn, which has no container"),
    ] {
        let spec = spec.clone().caddy(format!("forward_auth {address}"));
        let error = cluster.apply(0, &spec).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(cluster.hosts_of("shop-api-1").is_empty());
    }

    let spec = spec.caddy("forward_auth login:81");
    cluster.apply(0, &spec).await.unwrap();
    cluster.listen("shop-login-1", &[]);
    wait(300).await;
    let applications = cluster.node(0).applications();
    let containers = applications.services.iter().flat_map(|it| &it.containers);
    let closed = containers.filter_map(|it| Some((&*it.name, it.closed_port.as_ref()?.port)));
    assert_eq!(Vec::from_iter(closed), [("shop-login-1", 81)]);

    // The port in the running version must not prevent its correction.
    cluster.listen("shop-login-1", &["0.0.0.0:82"]);
    cluster
        .apply(0, &spec.clone().caddy("forward_auth login:82"))
        .await
        .unwrap();
    docker.act("stop", "shop-login-1").await.unwrap();
    wait(60).await;
    let error = cluster.apply(0, &spec).await.unwrap_err().to_string();
    assert!(error.contains("no container that runs"), "{error}");
}
