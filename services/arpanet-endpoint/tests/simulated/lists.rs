//! The merged lists are complete, and have the order and the filters of one engine.

use arpanet_testkit::engine::filters;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::client::Service;
use crate::cluster::SimulatedCluster;

#[tokio::test(start_paused = true)]
async fn lists_the_containers_of_one_second_in_the_order_of_their_creation() {
    let cluster = SimulatedCluster::start().await;
    let docker = cluster.docker(0);
    for (name, host) in [("n1", 0), ("n2", 1), ("n3", 0), ("n4", 2), ("n5", 1)] {
        docker
            .create(name, &Service::stateless(name, 1).on(host).body)
            .await
            .unwrap();
    }
    let names = async |query: String| {
        let list = docker
            .send(&format!("GET /containers/json?{query}"))
            .await?;
        let names = list.as_array().unwrap().iter();
        Ok::<_, String>(String::from_iter(
            names.map(|it| it["Names"][0].as_str().unwrap()),
        ))
    };
    for (options, filter, expected) in [
        ("all=1", json!({}), "/n5/n4/n3/n2/n1"),
        ("all=1", json!({"since": ["n2"]}), "/n5/n4/n3"),
        (
            "all=1",
            json!({"since": ["n1"], "before": ["n5"]}),
            "/n4/n3/n2",
        ),
        ("limit=2", json!({"before": ["n4"]}), "/n3/n2"),
        ("", json!({"since": ["n2"]}), ""),
    ] {
        let listed = names(format!("{options}&{}", filters(&filter))).await;
        assert_eq!(listed.unwrap(), expected, "{options} {filter}");
    }
    assert!(names(filters(&json!({"since": ["other"]}))).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_list_of_images_is_complete_while_an_engine_removes_an_image() {
    let cluster = SimulatedCluster::start().await;
    let (docker, engine) = (cluster.docker(0), &cluster.hosts[1].engine);
    let id = format!("sha256:{}", "7".repeat(64));
    let image = json!({"Id": id, "RepoTags": ["rare:1"], "Created": 1});
    engine.state().images.insert(id, image);
    let complete = docker.send("GET /images/json").await.unwrap();
    assert!(complete.to_string().contains("rare:1"), "{complete}");

    engine.state().failing_image_lists = 3;
    assert_eq!(docker.send("GET /images/json").await.unwrap(), complete);
    assert_eq!(engine.state().failing_image_lists, 0);
}

#[tokio::test(start_paused = true)]
async fn ansible_finds_only_its_own_labels() {
    let cluster = SimulatedCluster::start().await;
    let service = Service::stateless("web", 1).publish("8080").on(1);
    cluster.docker(0).run(&service).await.unwrap();
    let (mut client, server) = tokio::io::duplex(1 << 16);
    cluster.endpoint(0).serve(server);
    let request =
        "GET /containers/web/json HTTP/1.0\r\nUser-Agent: ansible-community.docker\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    let inspected: Value = serde_json::from_str(response.lines().last().unwrap()).unwrap();
    assert_eq!(inspected["Config"]["Labels"], service.body["Labels"]);
    let inspected = cluster.docker(0).inspect("web").await.unwrap();
    assert_eq!(
        inspected["Config"]["Labels"]["arpanet.placement.node"],
        "node-0-2"
    );
}
