//! The events of the whole cluster.

use std::sync::mpsc;
use std::time::Duration;

use arpanet_core::application::{ApplicationService, Applications};
use arpanet_core::cluster::{StateEvent, StateEvents};
use arpanet_core::runtime::EngineHealth;
use arpanet_testkit::simulation::World;
use tokio::time::{sleep, timeout};

use crate::simulated::remote_calls::{change, web};

/// Reads until the cluster is idle.
async fn read(events: &mut StateEvents) -> Vec<StateEvent> {
    let mut all = Vec::new();
    while let Ok(Some(event)) = timeout(Duration::from_secs(5), events.next()).await {
        all.push(event);
    }
    all
}

/// Returns the types of events, with a minus for removals.
fn kinds(events: &[StateEvent]) -> Vec<String> {
    let kind = |event: &StateEvent| {
        let json = serde_json::to_value(event).unwrap();
        assert_eq!(json["type"], event.change.kind());
        assert!(!json.to_string().contains("secret"), "{json}");
        let parsed: StateEvent = serde_json::from_str(&json.to_string()).unwrap();
        assert_eq!(parsed, *event);
        let sign = if json["removed"] == true { "-" } else { "" };
        format!("{sign}{}", event.change.kind())
    };
    events.iter().map(kind).collect()
}

async fn read_kinds(events: &mut StateEvents) -> String {
    let mut kinds = kinds(&read(events).await);
    kinds.sort();
    kinds.dedup();
    kinds.join(" ")
}

#[tokio::test(start_paused = true)]
async fn reports_the_state_and_the_changes_of_all_nodes() {
    let (world, nodes) = World::with_clusters(2).await;
    let name = nodes[1].run(&web()).await.unwrap().name;
    let events = &mut nodes[0].state_events();
    let state = kinds(&read(events).await).join(" ");
    // Each node is an instance of the service `arpanet2`.
    assert_eq!(
        state,
        "resync member member container service service service synced"
    );

    let health = Some(EngineHealth::Unhealthy);
    world.set_health("0.2", &name, health).unwrap();
    assert_eq!(read_kinds(events).await, "container health service");
    let shop = "shop".parse().unwrap();
    nodes[1].create_network(shop, None).await.unwrap();
    nodes[1].put_record("a", "1").await.unwrap();
    assert_eq!(read_kinds(events).await, "network record");
    let (node, label) = (nodes[1].local_node(), change("zone", Some("a")));
    nodes[1].update_labels(node, &label).await.unwrap();
    assert_eq!(read_kinds(events).await, "member");

    // Changes during a partition arrive after it.
    world.cut("0.2");
    assert_eq!(read_kinds(events).await, "member service");
    nodes[1].remove(&name).await.unwrap();
    world.heal_all();
    let healed = read_kinds(events).await;
    assert!(
        healed.starts_with("-container -health -service member"),
        "{healed}"
    );

    nodes[1].run(&web()).await.unwrap();
    read(events).await;
    nodes[1].leave().await.unwrap();
    assert_eq!(read_kinds(events).await, "-container -member -service");
    nodes[0].stop().await.unwrap();
    assert_eq!(events.next().await, None);
    assert_eq!(nodes[0].state_events().next().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_reader_resumes_for_five_minutes_and_only_at_the_same_node() {
    let (_world, nodes) = World::with_clusters(2).await;
    let mut events = nodes[0].state_events_after(None).await;
    nodes[1].put_record("a", "1").await.unwrap();
    let first = read(&mut events).await;
    assert_eq!(kinds(&first), ["record"]);
    drop(events);

    nodes[1].delete_record("a").await.unwrap();
    for (node, pause, expected) in [
        (0, 290, "-record"),
        (0, 290, "-record"),
        (1, 0, "member resync service synced"),
        (0, 610, "member resync service synced"),
    ] {
        sleep(Duration::from_secs(pause)).await;
        let mut events = nodes[node].state_events_after(first[0].id).await;
        assert_eq!(read_kinds(&mut events).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn computes_applications_once_and_only_for_a_reader() {
    let (_world, nodes) = World::with_clusters(1).await;
    let (computed, names) = mpsc::channel();
    let set = |name: &'static str| {
        let computed = computed.clone();
        nodes[0].plumbing().set_applications_with(move || {
            computed.send(name).unwrap();
            let mut applications = Applications::default();
            let service = ApplicationService::new(name.to_owned(), None, Vec::new());
            applications.services.push(service);
            applications
        });
    };
    set("unread");
    sleep(Duration::from_secs(5)).await;
    set("web");
    assert_eq!(nodes[0].applications().services[0].name, "web");
    let events = &mut nodes[0].state_events();
    assert!(read_kinds(events).await.contains("application"));

    // Another computation with the same result is no change.
    set("web");
    assert_eq!(read_kinds(events).await, "");
    set("shop");
    assert_eq!(read_kinds(events).await, "-application application");
    assert_eq!(Vec::from_iter(names.try_iter()), ["web", "web", "shop"]);
}
