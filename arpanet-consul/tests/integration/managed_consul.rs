//! Lifecycle of a node's Consul process, tested with real ones: bootstrap, restart, key rotation and leaving.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use arpanet_consul::agent::{AgentState, ConsulAgentConfig, SpawnFn};
use arpanet_consul::{ConsulAgent, ConsulConfig, ConsulDiscovery, ConsulKeyValue, ManagedConsul};
use arpanet_core::admission::{ClusterKey, Membership, Secret};
use arpanet_core::kv::{Key, KeyValue};
use arpanet_core::roster::Role;
use arpanet_core::{Discovery, ErrorKind};
use arpanet_netlink::Namespace;
use arpanet_testkit::waiting::{wait_for, wait_until};
use serde_json::Value;
use tempfile::TempDir;

use crate::consul_cluster::{
    TEST_TIMEOUT, consul_program, create_hosts, get, memberships, memberships_as,
};

// Statuses of members in Serf.
const ALIVE: i64 = 1;
const LEFT: i64 = 3;
const FAILED: i64 = 4;

/// A network namespace and a directory for a Consul process, which is killed on drop.
struct ConsulHost {
    directory: PathBuf,
    namespace: Arc<Namespace>,
    /// Parent of all hosts' directories. The last host removes it, after its own process was killed.
    _all: Arc<TempDir>,
}

impl ConsulHost {
    /// Creates hosts on one bridge. The returned namespace contains the bridge.
    async fn create(count: u8) -> (Vec<Self>, Namespace) {
        let directory = Arc::new(TempDir::with_prefix("arpanet-consul-").unwrap());
        let (switch, namespaces) = create_hosts(count).await;
        let host = |(number, namespace): (usize, Namespace)| Self {
            directory: directory.path().join(number.to_string()),
            namespace: Arc::new(namespace),
            _all: Arc::clone(&directory),
        };
        let all = namespaces.into_iter().enumerate().map(host).collect();
        (all, switch)
    }

    fn socket(&self) -> PathBuf {
        self.directory.with_extension("sock")
    }

    fn agent_with_program(&self, program: &Path) -> Arc<ConsulAgent> {
        let namespace = Arc::clone(&self.namespace);
        let spawn: SpawnFn = Arc::new(move |command| {
            let spawned = namespace.run(|| command.spawn());
            spawned.map_err(std::io::Error::other)?
        });
        let config = ConsulAgentConfig::new(program, &self.directory, self.socket());
        Arc::new(ConsulAgent::new(config, spawn).unwrap())
    }

    fn agent(&self) -> Arc<ConsulAgent> {
        self.agent_with_program(&consul_program().unwrap())
    }

    fn config(&self) -> ConsulConfig {
        ConsulConfig::default().address(format!("unix:{}", self.socket().display()))
    }

    fn managed_consul(&self) -> ManagedConsul {
        ManagedConsul::new(self.agent(), ConsulDiscovery::new(self.config()).unwrap())
    }

    fn store(&self) -> ConsulKeyValue {
        ConsulKeyValue::new(self.config()).unwrap()
    }

    fn pid(&self) -> Option<i64> {
        let process = fs::read(self.directory.join("process.json")).ok()?;
        serde_json::from_slice::<Value>(&process).ok()?["pid"].as_i64()
    }

    fn kill(&self) {
        if let Some(pid) = self.pid() {
            let _ = Command::new("kill").args(["-9", &pid.to_string()]).status();
        }
    }

    /// Returns the number of Raft peers.
    fn peers(&self) -> Option<usize> {
        get(&self.socket(), "/v1/status/peers")?
            .as_array()
            .map(Vec::len)
    }

    /// Returns how many agents have each gossip key, in ascending order.
    fn agents_per_key(&self) -> Vec<u64> {
        let keys_response = get(&self.socket(), "/v1/operator/keyring").unwrap();
        let keys = keys_response[0]["Keys"].as_object().unwrap();
        let mut counts: Vec<u64> = keys.values().map(|count| count.as_u64().unwrap()).collect();
        counts.sort_unstable();
        counts
    }

    /// Returns the status of another agent as this one sees it.
    fn serf_status(&self, name: &str) -> Option<i64> {
        let members = get(&self.socket(), "/v1/agent/members")?;
        let mut members = members.as_array()?.iter();
        members.find(|member| member["Name"] == name)?["Status"].as_i64()
    }

    async fn wait_for_status(&self, name: &str, status: i64) {
        wait_until(name, TEST_TIMEOUT, async || {
            self.serf_status(name) == Some(status)
        })
        .await;
    }

    async fn wait_for_peers(&self, count: usize) {
        wait_until("the number of Raft peers", TEST_TIMEOUT, async || {
            self.peers() == Some(count)
        })
        .await;
    }

    /// Writes the value `one` as soon as there is a leader.
    async fn wait_for_write(&self, key: &Key) {
        let write = async || self.store().put(key, "one".into()).await.ok();
        wait_for("the store accepts writes", TEST_TIMEOUT, write).await;
    }
}

impl Drop for ConsulHost {
    fn drop(&mut self) {
        self.kill();
    }
}

async fn wait_for_rotation(agent: &ConsulAgent, key: &ClusterKey) {
    wait_for("a rotation", TEST_TIMEOUT, async || {
        agent.rotate_key(key).await.ok()
    })
    .await;
}

fn running_pid(agent: &ConsulAgent) -> Option<i32> {
    match *agent.state().borrow() {
        AgentState::Running { pid } => Some(pid),
        _ => None,
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn bootstraps_once_and_finds_its_process_again() {
    let (hosts, _switch) = ConsulHost::create(1).await;
    let [host] = &hosts[..] else { unreachable!() };
    let membership = &memberships(1)[0];
    let agent = host.agent();
    agent.start(membership).await.unwrap();
    let first = running_pid(&agent).unwrap();
    agent.start(membership).await.unwrap();
    assert_eq!(running_pid(&agent), Some(first));
    let key = "paas/web".parse().unwrap();
    host.wait_for_write(&key).await;

    // A later process of ours finds Consul running.
    agent.detach().await;
    assert_eq!(running_pid(&agent), None);
    let later_agent = host.agent();
    later_agent.start(membership).await.unwrap();
    assert_eq!(running_pid(&later_agent), Some(first));

    later_agent.stop().await.unwrap();
    later_agent.stop().await.unwrap();
    let process = PathBuf::from(format!("/proc/{first}"));
    wait_until("the process exited", TEST_TIMEOUT, async || {
        !process.exists()
    })
    .await;
    // With this record, Consul 1.15 and later would not start.
    let last_seen = host.directory.join("data/server_metadata.json");
    let old_record = r#"{"last_seen_unix":1}"#;
    fs::write(&last_seen, old_record).unwrap();
    later_agent.start(membership).await.unwrap();
    assert_ne!(
        fs::read_to_string(last_seen).unwrap_or_default(),
        old_record
    );
    assert_ne!(running_pid(&later_agent), Some(first));
    let stored = wait_for("the store responds", TEST_TIMEOUT, async || {
        host.store().get(&key).await.ok()
    })
    .await;
    assert_eq!(stored.unwrap().value, "one");
    for (name, mode) in [("", 0o700), ("consul.json", 0o600), ("process.json", 0o600)] {
        let path = host.directory.join(name);
        let found = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(found, mode, "{}", path.display());
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn restarts_a_killed_server_and_rejoins_the_cluster() {
    let (hosts, _switch) = ConsulHost::create(2).await;
    let first = hosts[0].agent();
    first.start(&memberships(1)[0]).await.unwrap();
    let second = hosts[1].agent();
    second.start(&memberships(2)[1]).await.unwrap();
    hosts[0].wait_for_peers(2).await;

    let pid = running_pid(&second).unwrap();
    let mut state = second.state();
    state.mark_unchanged();
    hosts[1].kill();
    let has_restarted = || running_pid(&second).is_some_and(|new| new != pid);
    wait_until("a new process", TEST_TIMEOUT, async || has_restarted()).await;
    assert!(state.has_changed().unwrap());
    let key = "paas/web".parse().unwrap();
    hosts[1].wait_for_write(&key).await;
    hosts[0].wait_for_status("node2", ALIVE).await;
    assert_eq!(hosts[0].peers(), Some(2));
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn a_boot_node_without_data_does_not_bootstrap_a_second_cluster() {
    let (hosts, _switch) = ConsulHost::create(2).await;
    let agents = [hosts[0].agent(), hosts[1].agent()];
    agents[0].start(&memberships(1)[0]).await.unwrap();
    let both = memberships(2);
    agents[1].start(&both[1]).await.unwrap();
    let key = "paas/web".parse().unwrap();
    hosts[1].wait_for_write(&key).await;

    // The roster has other servers, which do not respond. So the node waits for them and has no leader.
    for agent in &agents {
        agent.stop().await.unwrap();
    }
    fs::remove_dir_all(&hosts[0].directory).unwrap();
    let error = agents[0].start(&both[0]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("has no leader"), "{error}");
    assert!(error.hint().is_some());
    let store = hosts[0].store();
    assert!(store.get(&key).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_a_process_that_cannot_be_recorded() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("process.json")).unwrap();
    let (sender, pids) = std::sync::mpsc::channel();
    let spawn: SpawnFn = Arc::new(move |_| {
        let child = Command::new("sleep").arg("90").spawn()?;
        sender.send(child.id()).unwrap();
        Ok(child)
    });
    let config =
        ConsulAgentConfig::new("consul", directory.path(), directory.path().join("socket"));
    let agent = ConsulAgent::new(config, spawn).unwrap();
    agent.start(&memberships(1)[0]).await.unwrap_err();
    let process = PathBuf::from(format!("/proc/{}", pids.try_recv().unwrap()));
    wait_until("the process exited", TEST_TIMEOUT, async || {
        !process.exists()
    })
    .await;
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn reports_a_program_that_fails_to_start() {
    let (hosts, _switch) = ConsulHost::create(1).await;
    let membership = &memberships(1)[0];
    let missing_program = hosts[0].agent_with_program(Path::new("/nowhere/consul"));
    let error = missing_program.start(membership).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error
            .message_with_causes()
            .contains("/nowhere/consul can't be started"),
        "{error}"
    );

    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("broken");
    fs::write(
        &program,
        "#!/bin/sh\necho listen tcp: address already in use >&2\nexit 1\n",
    )
    .unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let agent = hosts[0].agent_with_program(&program);
    let error = agent.start(membership).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let message = error.message_with_causes();
    assert!(message.contains("exited unexpectedly"), "{message}");
    assert!(message.contains("address already in use"), "{message}");
    agent.stop().await.unwrap();
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn rotates_the_gossip_key_with_the_cluster_key() {
    let (hosts, _switch) = ConsulHost::create(4).await;
    let all = memberships(4);
    let rotated = |node: usize| {
        let mut membership = all[node].clone();
        membership.key = ClusterKey::new(2, Secret::from_bytes([7; 32]));
        membership
    };
    let agents: Vec<_> = hosts.iter().map(ConsulHost::agent).collect();
    agents[0].start(&memberships(1)[0]).await.unwrap();
    for node in [1, 2] {
        agents[node].start(&all[node]).await.unwrap();
    }
    let wait_for_status = async |name, status| {
        let is_reported = |host: &ConsulHost| host.serf_status(name) == Some(status);
        wait_until(name, TEST_TIMEOUT, async || {
            hosts[..2].iter().all(is_reported)
        })
        .await;
    };
    wait_for_status("node3", ALIVE).await;
    agents[2].stop().await.unwrap();
    wait_for_status("node3", FAILED).await;

    // Two nodes rotate the key at the same time, while a third one is stopped.
    let key = rotated(0).key;
    for agent in &agents[..2] {
        wait_for_rotation(agent, &key).await;
    }
    let previous = running_pid(&agents[1]);
    agents[1].detach().await;
    agents[1].start(&rotated(1)).await.unwrap();
    assert_eq!(running_pid(&agents[1]), previous, "restarted");
    // The new node has only the new key, and the stopped one had only the old key.
    agents[3].start(&rotated(3)).await.unwrap();
    wait_for_status("node4", ALIVE).await;
    agents[2].start(&rotated(2)).await.unwrap();
    wait_for_status("node3", ALIVE).await;
    hosts[0].wait_for_peers(4).await;

    assert_eq!(
        hosts[0].agents_per_key(),
        [2, 4],
        "agents that did not restart have both keys"
    );
    let old_key = &all[0].key;
    wait_for("the old key is removed", TEST_TIMEOUT, async || {
        agents[1].remove_key(old_key, &key).await.ok()
    })
    .await;
    assert_eq!(hosts[0].agents_per_key(), [4]);
    agents[0].remove_key(old_key, &key).await.unwrap();
    // The current key can't be removed.
    assert!(agents[0].remove_key(&key, &key).await.is_err());
    assert_eq!(hosts[0].agents_per_key(), [4]);
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn reconnects_agents_that_missed_a_key_rotation() {
    let (hosts, switch) = ConsulHost::create(3).await;
    let all = memberships_as(&[Role::Boot, Role::Server, Role::Client]);
    let key = ClusterKey::new(2, Secret::from_bytes([7; 32]));
    let agents: Vec<_> = hosts.iter().map(ConsulHost::agent).collect();
    agents[0].start(&memberships(1)[0]).await.unwrap();
    for node in [1, 2] {
        agents[node].start(&all[node]).await.unwrap();
    }
    let others = ["node2", "node3"];
    let have_status = |status| others.map(|name| hosts[0].serf_status(name)) == [Some(status); 2];
    wait_until("all agents are alive", TEST_TIMEOUT, async || {
        have_status(ALIVE)
    })
    .await;
    let netlink = switch.netlink().unwrap();
    for name in others {
        netlink.set_link_up(name, false).await.unwrap();
    }
    // Each agent must have lost both others. Autopilot can turn a failed server into one that has left.
    for host in &hosts {
        let is_alive = |name: &&str| host.serf_status(name) == Some(ALIVE);
        let is_alone = || {
            ["node1", "node2", "node3"]
                .into_iter()
                .filter(is_alive)
                .count()
                == 1
        };
        wait_until("the others failed", TEST_TIMEOUT, async || is_alone()).await;
    }
    agents[0].rotate_key(&key).await.unwrap();
    agents[0].remove_key(&all[0].key, &key).await.unwrap();
    assert_eq!(hosts[0].agents_per_key(), [1]);
    // Reconnect one node after the other: with the old key, both would find each other, and the server would update the
    // client.
    let first = [all[0].local_node.node.discovery()];
    let reconnect = async |name| {
        // Consul also gossips to failed nodes. A packet with the new key can still wait for an ARP reply.
        for host in &hosts {
            let flush = || {
                std::process::Command::new("ip")
                    .args(["neigh", "flush", "all"])
                    .status()
            };
            assert!(host.namespace.run(flush).unwrap().unwrap().success());
        }
        netlink.set_link_up(name, true).await.unwrap();
    };
    reconnect("node2").await;
    // The node has the old key, so the others can't decrypt its messages.
    assert!(agents[1].join(&first).await.is_err());
    // A server can rotate its own key without a restart.
    let previous = running_pid(&agents[1]);
    wait_for_rotation(&agents[1], &key).await;
    agents[1].join(&first).await.unwrap();
    assert_eq!(running_pid(&agents[1]), previous);
    reconnect("node3").await;
    assert!(agents[2].join(&first).await.is_err());
    // A client can't change keys, and no server responds to it.
    assert!(agents[2].rotate_key(&key).await.is_err());
    agents[2].restart_with_key(&key).await.unwrap();
    wait_until("all agents are alive again", TEST_TIMEOUT, async || {
        have_status(ALIVE)
    })
    .await;
    wait_for_rotation(&agents[2], &key).await;
    for node in [1, 2] {
        let mut rotated = all[node].clone();
        rotated.key = key.clone();
        let previous = running_pid(&agents[node]);
        agents[node].detach().await;
        agents[node].start(&rotated).await.unwrap();
        assert_eq!(running_pid(&agents[node]), previous, "restarted");
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn restarts_a_process_after_an_interrupted_key_rotation() {
    let (hosts, _switch) = ConsulHost::create(1).await;
    let membership = &memberships(1)[0];
    let mut rotated = membership.clone();
    rotated.key = ClusterKey::new(2, Secret::from_bytes([7; 32]));
    let agent = hosts[0].agent();
    agent.start(membership).await.unwrap();
    let previous = running_pid(&agent);
    // Cancel the rotation after the configuration was written, and before Consul has responded.
    let mut rotation = Box::pin(agent.rotate_key(&rotated.key));
    let marker = hosts[0].directory.join("key-rotation");
    std::future::poll_fn(|context| {
        let polled = rotation.as_mut().poll(context);
        assert!(polled.is_pending() || marker.exists());
        match marker.exists() {
            true => std::task::Poll::Ready(()),
            false => polled.map(drop),
        }
    })
    .await;
    drop(rotation);
    agent.detach().await;
    let later_agent = hosts[0].agent();
    later_agent.start(&rotated).await.unwrap();
    assert_ne!(running_pid(&later_agent), previous);
    assert!(!marker.exists());
    let previous = running_pid(&later_agent);
    later_agent.rotate_key(&rotated.key).await.unwrap();
    later_agent.detach().await;
    later_agent.start(&rotated).await.unwrap();
    assert_eq!(running_pid(&later_agent), previous);
}

async fn start(consul: &ManagedConsul, membership: &Membership) {
    consul.start(membership).await.unwrap();
    consul.start_after_overlay(false).await.unwrap();
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn clients_leave_and_servers_stay_until_they_are_removed() {
    const LEAVE: Duration = Duration::from_secs(5);
    let (hosts, _switch) = ConsulHost::create(3).await;
    let all = memberships_as(&[Role::Boot, Role::Client, Role::Server]);
    let first = hosts[0].managed_consul();
    start(&first, &memberships(1)[0]).await;
    let [client, server] = [1, 2].map(|at| hosts[at].managed_consul());
    start(&client, &all[1]).await;
    start(&server, &all[2]).await;
    wait_until("both agents are alive", TEST_TIMEOUT, async || {
        let status = ["node2", "node3"].map(|name| hosts[0].serf_status(name));
        status == [Some(ALIVE); 2] && hosts[0].peers() == Some(2)
    })
    .await;

    client.leave(LEAVE).await.unwrap();
    hosts[0].wait_for_status("node2", LEFT).await;
    assert_eq!(hosts[1].pid(), None);

    // The server counts for the quorum, so the cluster waits for it.
    server.leave(LEAVE).await.unwrap();
    assert_eq!(hosts[2].pid(), None);
    assert_eq!(hosts[0].peers(), Some(2));
    start(&server, &all[2]).await;
    hosts[0].wait_for_write(&"k".parse().unwrap()).await;

    server.remove_member(all[2].local_node.node).await.unwrap();
    server.leave(LEAVE).await.unwrap();
    hosts[0].wait_for_status("node3", LEFT).await;
    hosts[0].wait_for_peers(1).await;
    first.stop().await.unwrap();
    assert!(hosts[0].pid().is_some());
}
