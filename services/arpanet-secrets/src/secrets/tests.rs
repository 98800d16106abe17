use std::os::unix::fs::PermissionsExt;

use arpanet_core::cluster::CallStream;
use arpanet_core::frame;
use async_trait::async_trait;
use futures_util::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

/// The nodes that accept connections, and the number of attempts to connect.
#[derive(Debug, Default)]
struct Network(Mutex<BTreeMap<NodeAddr, Arc<Secrets>>>, AtomicU64);

#[async_trait]
impl CallTransport for Network {
    async fn connect(&self, node: NodeAddr) -> Result<Box<dyn CallStream>> {
        self.1.fetch_add(1, Ordering::SeqCst);
        let server = self.0.lock().get(&node).cloned();
        let server = server.ok_or_else(|| Error::new(ErrorKind::Unavailable, "down"))?;
        let (near, far) = tokio::io::duplex(1 << 10);
        tokio::spawn(async move { server.serve(far).await });
        Ok(Box::new(near))
    }
}

fn address(number: u8) -> NodeAddr {
    NodeAddr::new(0, number).unwrap()
}

/// Starts or restarts one of three nodes.
async fn start(network: &Arc<Network>, root: &Path, number: u8) -> Arc<Secrets> {
    let directory = root.join(number.to_string());
    let live = Box::new(|| [1, 2, 3].map(address).into());
    let secrets = Secrets::open(address(number), directory, Arc::clone(network) as _, live);
    let secrets = Arc::new(secrets.await.unwrap());
    network
        .0
        .lock()
        .insert(address(number), Arc::clone(&secrets));
    secrets
}

#[tokio::test]
async fn a_write_reaches_all_disks_and_a_deletion_outlasts_an_old_one() {
    let (network, root) = (Arc::default(), tempfile::tempdir().unwrap());
    let first = start(&network, root.path(), 1).await;
    start(&network, root.path(), 2).await;
    assert!(!root.path().join("1").exists());
    first.put("keys/a", &"Apples").await.unwrap();
    first.put("keys/b", &"Pears").await.unwrap();
    for file in std::fs::read_dir(root.path().join("2")).unwrap() {
        assert_eq!(
            file.unwrap().metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    assert!(!format!("{first:?}").contains("Apples"));

    network.0.lock().remove(&address(2));
    first.delete("keys/a").await.unwrap();
    let second = start(&network, root.path(), 2).await;
    assert_eq!(second.list::<String>("keys/").len(), 2);
    second.sync().await;
    let expected = BTreeMap::from([("b".to_owned(), "Pears".to_owned())]);
    assert_eq!(
        [first.list("keys/"), second.list("keys/")],
        [expected.clone(), expected]
    );
}

#[tokio::test]
async fn both_sides_of_a_partition_agree_and_a_new_node_gets_everything() {
    let sides = [Arc::default(), Arc::default()];
    let root = tempfile::tempdir().unwrap();
    for (side, number) in sides.iter().zip([1, 2]) {
        let node = start(side, root.path(), number).await;
        node.put("shared", &number).await.unwrap();
        node.put(&format!("own/{number}"), &number).await.unwrap();
    }
    let mut nodes = Vec::new();
    for number in [1, 2, 3] {
        nodes.push(start(&sides[0], root.path(), number).await);
    }
    let agree = async {
        while nodes.iter().any(|node| node.list::<u8>("own/").len() < 2) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = agree => {}
        _ = async { tokio::join!(nodes[0].run(), nodes[1].run()) } => {}
    }
    assert!(nodes.iter().all(|node| node.get::<u8>("shared") == Some(2)));
}

#[tokio::test]
async fn a_write_needs_one_working_disk_and_a_damaged_file_is_replaced() {
    let (network, root) = (Arc::default(), tempfile::tempdir().unwrap());
    let first = start(&network, root.path(), 1).await;
    std::fs::write(root.path().join("1"), "no directory").unwrap();
    for _attempt in 0..2 {
        assert_eq!(
            first.put("a", &2).await.unwrap_err().kind(),
            ErrorKind::Exhausted
        );
    }
    start(&network, root.path(), 2).await;
    first.put("a", &2).await.unwrap();

    let file = std::fs::read_dir(root.path().join("2"))
        .unwrap()
        .next()
        .unwrap();
    std::fs::write(file.unwrap().path(), "{").unwrap();
    let second = start(&network, root.path(), 2).await;
    assert_eq!(second.get::<u8>("a"), None);
    second.sync().await;
    assert_eq!(second.get::<u8>("a"), Some(2));
}

async fn start_all(network: &Arc<Network>, root: &Path) -> Vec<Arc<Secrets>> {
    join_all([1, 2, 3].map(|number| start(network, root, number))).await
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_share_exchanges_and_each_returns_after_its_copies() {
    let (network, root) = (Arc::<Network>::default(), tempfile::tempdir().unwrap());
    let nodes = start_all(&network, root.path()).await;
    let write = async |number: u8| {
        let key = format!("keys/{number}");
        nodes[0].put(&key, &number).await.unwrap();
        for node in &nodes {
            assert_eq!(node.get(&key), Some(number));
            assert!(!node.state.lock().unsaved.contains(&key));
        }
    };
    join_all((0..20).map(write)).await;
    assert_eq!(network.1.load(Ordering::SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_calls_once_a_minute_and_passes_on_a_change_in_each_round() {
    let (network, root) = (Arc::<Network>::default(), tempfile::tempdir().unwrap());
    let nodes = start_all(&network, root.path()).await;
    let count_calls = async |seconds| {
        network.1.store(0, Ordering::SeqCst);
        sleep(Duration::from_secs(seconds)).await;
        network.1.load(Ordering::SeqCst)
    };
    let observe = async {
        assert_eq!(count_calls(100).await, 0);
        nodes[1].put("a", &1).await.unwrap();
        count_calls(100).await;
        assert_eq!(count_calls(600).await, 10);
        nodes[1].put("a", &2).await.unwrap();
        assert_eq!(count_calls(30).await, 10);
    };
    tokio::select! {
        () = observe => {}
        () = nodes[0].run() => unreachable!(),
    }
}

async fn send(stream: &mut DuplexStream, message: Value) {
    let frame = frame::encode(0, message.to_string().as_bytes());
    stream.write_all(&frame).await.unwrap();
}

async fn receive(stream: &mut DuplexStream) -> Value {
    stream.read_u8().await.unwrap();
    let payload = frame::read_payload(stream, 1 << 20).await.unwrap();
    serde_json::from_slice(&payload.unwrap()).unwrap()
}

#[tokio::test]
async fn one_change_sends_only_the_versions_of_its_bucket() {
    let (network, root) = (Arc::default(), tempfile::tempdir().unwrap());
    let node = start(&network, root.path(), 1).await;
    let entry = |number: u16, time| Entry {
        key: format!("keys/{number}"),
        version: (time, address(1)),
        value: to_json(&number).unwrap(),
    };
    node.merge(Vec::from_iter((0..640).map(|number| entry(number, 1))));
    let (earlier, digest) = (node.changes(), node.table().digest());
    node.merge(vec![entry(7, 2)]);
    let (_, changed) = node.changed_since("keys/", Some(earlier));
    assert_eq!(Vec::from_iter(changed.iter().map(|it| &it.0)), ["keys/7"]);
    let same = Table::new(node.table().select("", None));
    assert_eq!(same.digest(), node.table().digest());

    let (mut near, far) = tokio::io::duplex(1 << 20);
    send(&mut near, json!(digest)).await;
    let reply = tokio::select! {
        reply = receive(&mut near) => reply,
        _ = node.serve(far) => unreachable!(),
    };
    let versions = reply[1].as_object().unwrap();
    assert!(versions.contains_key("keys/7") && versions.len() < 30);
}

#[tokio::test]
async fn a_node_of_0_1_6_gets_and_gives_all_entries_in_both_roles() {
    let (network, root) = (Arc::default(), tempfile::tempdir().unwrap());
    let node = start(&network, root.path(), 1).await;
    node.put_default("own", &1).await.unwrap();
    let own = json!([{"key": "own", "version": [1, address(1)], "value": 1}]);
    let version = json!([1, address(2)]);
    let entries = |key: &str| json!([{"key": key, "version": version, "value": 2}]);

    let (mut near, far) = tokio::io::duplex(1 << 20);
    send(&mut near, json!("0".repeat(64))).await;
    send(&mut near, json!([entries("a"), {"a": version}])).await;
    node.serve(far).await.unwrap();
    assert_eq!(receive(&mut near).await, json!({"own": own[0]["version"]}));
    assert_eq!(receive(&mut near).await, own);

    let (mut near, far) = tokio::io::duplex(1 << 20);
    for message in [
        json!({"a": version, "b": version}),
        entries("b"),
        json!(true),
    ] {
        send(&mut near, message).await;
    }
    assert!(node.call(far).await.unwrap());
    assert!(receive(&mut near).await.is_string());
    assert_eq!(receive(&mut near).await[0], own);
    assert_eq!(node.list::<u8>("").len(), 3);
}
