//! The backups of groups. The lab has a group that really replicates, and dumps.

use std::collections::BTreeSet;

use arpanet_core::backup::{Backup, BackupSettings, RestoreRequest, Restored};
use arpanet_core::{Error, ErrorKind, Result, label};

use crate::backups::daily;
use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};

const MEMBERS: [&str; 3] = ["shop-a-1", "shop-b-1", "shop-c-1"];

fn without_leader() -> [Service; 3] {
    ["a", "b", "c"].map(|name| daily(Service::with_volume(name)).label(label::GROUP, "db"))
}

fn with_leader() -> [Service; 3] {
    without_leader().map(|member| member.label(label::LEADER, "http:8008/primary"))
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, texts: &[&str]) -> Error {
    let error = result.unwrap_err();
    let text = format!("{} {:?}", error.message_with_causes(), error.hint());
    assert!(texts.iter().all(|part| text.contains(part)), "{text}");
    error
}

impl SimulatedCluster {
    /// Starts these members. The table of each has the name of its container.
    async fn with_members(members: &[Service]) -> Self {
        let cluster = Self::with_backups().await;
        cluster.compose_up(0, members).await;
        for name in MEMBERS {
            cluster.write_data(name, "table", name);
        }
        cluster
    }

    /// Same as [`with_members`](Self::with_members), with `b` as the leader, one backup, and later writes.
    async fn with_backup_of_leader() -> Self {
        let cluster = Self::with_members(&with_leader()).await;
        cluster.elect(&["shop-b-1"]).await;
        cluster.backups(0).create("shop/db").await.unwrap();
        for name in MEMBERS {
            cluster.write_data(name, "table", &format!("later {name}"));
        }
        cluster
    }

    async fn elect(&self, leaders: &[&str]) {
        for name in MEMBERS {
            self.set_leading(name, leaders.contains(&name));
        }
        wait(6).await;
    }

    fn tables(&self) -> [String; 3] {
        MEMBERS.map(|name| self.read_data(name, "table"))
    }

    /// Runs a restore, after which the third member wins the election.
    async fn restore_and_elect(&self, request: &RestoreRequest) -> Result<Restored> {
        let backups = self.backups(1);
        let election = async {
            wait(60).await;
            self.elect(&["shop-c-1"]).await;
        };
        tokio::join!(backups.restore(request), election).0
    }

    /// Returns the names that have backups, with their numbers.
    async fn series(&self) -> String {
        let services = self.backups(0).list().await.unwrap().services.into_iter();
        let counts = services.map(|service| format!("{}={}", service.name, service.backups.len()));
        Vec::from_iter(counts).join(" ")
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_gives_all_members_the_data_of_the_leader_and_can_be_undone() {
    let cluster = SimulatedCluster::with_backup_of_leader().await;
    cluster.elect(&["shop-a-1"]).await;
    let request = RestoreRequest::new("shop");
    let restored = cluster.restore_and_elect(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["shop-b-1"; 3]);
    let markers =
        || BTreeSet::from(MEMBERS.map(|name| cluster.read_data(name, ".arpanet-restored")));
    let first = markers();
    assert!(first.len() == 1 && !first.contains(""), "{first:?}");
    wait(30).await;
    assert_eq!(cluster.series().await, "shop/db=3");

    let undo = RestoreRequest::new("shop/db").backup(restored.previous.unwrap().id);
    cluster.restore_and_elect(&undo).await.unwrap();
    assert_eq!(cluster.tables(), ["later shop-a-1"; 3]);
    assert!(markers().len() == 1 && markers() != first);
    assert_eq!(cluster.status(0).await, "");
}

#[tokio::test(start_paused = true)]
async fn one_schedule_and_one_retention_outlast_changes_of_the_leader() {
    let [a, mut b, c] = with_leader();
    let a = (a.label(label::BACKUP, "10m")).label(label::BACKUP_KEEP, "last=2");
    (b.body["Labels"].as_object_mut().unwrap()).remove(label::BACKUP);
    let c = c.label(label::BACKUP_KEEP, "last=1");
    let cluster = SimulatedCluster::with_members(&[a, b, c]).await;
    cluster.elect(&["shop-a-1"]).await;
    wait(90).await;
    for (round, count) in [1, 2, 2, 2].into_iter().enumerate() {
        cluster.elect(&[MEMBERS[(round + 1) % 3]]).await;
        wait(5 * 60).await;
        assert_eq!(cluster.series().await, format!("shop/db={count}"));
        assert_eq!(cluster.status(0).await, "");
        wait(5 * 60).await;
    }
    let backups = cluster.listed(0, "shop/db").await;
    let is_regular = |[later, earlier]: &[Backup; 2]| {
        later.node == earlier.node && later.time >= earlier.time + 600
    };
    assert!(backups.array_windows().all(is_regular), "{backups:?}");
    assert!(backups.iter().all(|backup| !backup.has_earlier_volumes));
}

#[tokio::test(start_paused = true)]
async fn only_the_one_leader_gets_a_backup() {
    let cluster = SimulatedCluster::with_backup_of_leader().await;
    for leaders in [&[][..], &MEMBERS[..2]] {
        cluster.elect(leaders).await;
        for name in ["shop", "shop/db", "shop/b"] {
            assert_fails(cluster.backups(0).create(name).await, &["no leader"]);
        }
    }
    cluster.elect(&["shop-a-1"]).await;
    let host = cluster.running_host("shop-a-1");
    cluster.cut(host).await;
    wait(30).await;
    assert_fails(cluster.backups(host).create("shop").await, &["no leader"]);
    cluster.heal().await;
    wait(30).await;
    let backup = cluster.backups(0).create("shop/c").await.unwrap();
    assert_eq!((&*backup.service, backup.further.len()), ("shop/db", 0));
}

#[tokio::test(start_paused = true)]
async fn a_restore_without_a_leader_saves_each_member_and_fails_if_none_is_elected() {
    let cluster = SimulatedCluster::with_backup_of_leader().await;
    cluster.elect(&[]).await;
    let request = RestoreRequest::new("shop/db");
    let result = cluster.backups(0).restore(&request).await;
    let error = assert_fails(result, &["is restored, but no member"]);
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert_eq!(cluster.tables(), ["shop-b-1"; 3]);
    assert_eq!(cluster.series().await, "shop/a=1 shop/c=1 shop/db=2");
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_a_single_member_restores_only_into_the_whole_group() {
    let cluster = SimulatedCluster::with_members(&without_leader()).await;
    cluster.backups(0).create("shop").await.unwrap();
    cluster.compose_up(0, &with_leader()).await;
    cluster.elect(&["shop-a-1"]).await;
    cluster.write_data("shop-b-1", "table", "later");
    let request = RestoreRequest::new("shop/b");
    let result = cluster.backups(0).restore(&request).await;
    assert_fails(result, &["restore shop/b --into shop/db"]);
    assert_eq!(cluster.tables(), ["shop-a-1", "later", "shop-c-1"]);
    let request = request.into("shop/db");
    cluster.restore_and_elect(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["shop-b-1"; 3]);

    // The project's restore takes the group's backup.
    cluster.write_data("shop-c-1", "table", "latest");
    cluster.backups(0).create("shop").await.unwrap();
    let request = RestoreRequest::new("shop");
    cluster.restore_and_elect(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["latest"; 3]);
}

#[tokio::test(start_paused = true)]
async fn members_without_a_leader_check_get_their_own_data_together() {
    let cluster = SimulatedCluster::with_members(&without_leader()).await;
    let backups = cluster.backups(0);
    backups.create("shop/b").await.unwrap();
    assert_eq!(cluster.series().await, "shop/a=1 shop/b=1 shop/c=1");
    for name in MEMBERS {
        cluster.write_data(name, "table", "later");
    }
    let single = RestoreRequest::new("shop/b");
    assert_fails(backups.restore(&single).await, &["backups restore shop/db"]);
    assert_eq!(cluster.tables(), ["later"; 3]);
    backups.restore(&single.volume("copy")).await.unwrap();
    backups
        .restore(&RestoreRequest::new("shop/db"))
        .await
        .unwrap();
    assert_eq!(cluster.tables(), MEMBERS);
}

#[tokio::test(start_paused = true)]
async fn the_schedule_of_one_member_makes_a_backup_that_restores_all() {
    let mut members = without_leader();
    for member in &mut members[1..] {
        (member.body["Labels"].as_object_mut().unwrap()).remove(label::BACKUP);
    }
    let cluster = SimulatedCluster::with_members(&members).await;
    wait(90).await;
    cluster.write_data("shop-c-1", "table", "later");
    let (backups, request) = (cluster.backups(0), RestoreRequest::new("shop/db"));
    cluster.docker(0).remove_service("c").await.unwrap();
    wait(10).await;
    assert_fails(backups.restore(&request).await, &["shop/c in its group"]);
    cluster.compose_up(0, &members).await;
    backups.restore(&request).await.unwrap();
    assert_eq!(cluster.tables(), MEMBERS);
}

#[tokio::test(start_paused = true)]
async fn a_former_member_restores_alone_after_the_loss_of_its_host() {
    let mut cluster = SimulatedCluster::with_backup_of_leader().await;
    let [_, b, c] = with_leader();
    let single = daily(Service::with_volume("a"));
    cluster.compose_up(0, &[single, b, c]).await;
    wait(90).await;
    let host = cluster.running_host("shop-a-1");
    let request = cluster.forget_host(host).await;
    cluster
        .backups((host + 1) % 3)
        .recover(&request)
        .await
        .unwrap();
    assert_eq!(cluster.read_data("shop-a-1", "table"), "later shop-a-1");
}

#[tokio::test(start_paused = true)]
async fn no_member_can_return_with_the_data_from_before_a_restore() {
    let mut cluster = SimulatedCluster::with_backup_of_leader().await;
    let (request, later) = (RestoreRequest::new("shop/db"), cluster.tables());
    let host = cluster.running_host("shop-a-1");
    cluster.power_off(host).await;
    wait(10).await;
    let result = cluster.backups((host + 1) % 3).restore(&request).await;
    assert_fails(result, &["is down"]);
    cluster.power_on(host).await;
    wait(30).await;

    cluster.docker(0).remove_service("a").await.unwrap();
    wait(10).await;
    let result = cluster.backups(0).restore(&request).await;
    assert_fails(result, &["shop/a", "compose create"]);
    cluster.compose_up(0, &with_leader()).await;
    assert_eq!(cluster.tables(), later);
    cluster.restore_and_elect(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["shop-b-1"; 3]);
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_leaders_host_takes_no_write_from_the_others() {
    let mut cluster = SimulatedCluster::with_backup_of_leader().await;
    let host = cluster.running_host("shop-b-1");
    let (request, other) = (cluster.forget_host(host).await, (host + 1) % 3);
    let result = cluster.backups(other).recover(&request).await;
    assert_fails(result, &["decline shop/b", "group shop/db"]);
    for name in ["shop-a-1", "shop-c-1"] {
        assert_eq!(cluster.read_data(name, "table"), format!("later {name}"));
    }
    cluster.set_leading("shop-a-1", true);
    wait(30).await;
    let listed = cluster.listed(other, "shop/db").await;
    assert!(!listed[0].has_earlier_volumes);
    cluster.backups(other).create("shop/db").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_that_returns_by_itself_gets_no_backup_of_its_own() {
    let members = without_leader().map(|member| {
        let member = member.label(label::CHECK, "tcp:80");
        member.label(label::GROUP_REPLACE, "true")
    });
    let mut cluster = SimulatedCluster::with_members(&members).await;
    cluster.backups(0).create("shop").await.unwrap();
    let host = cluster.running_host("shop-b-1");
    let request = cluster.forget_host(host).await;
    let steps = cluster.backups((host + 1) % 3).recover(&request).await;
    assert_eq!(steps.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_lost_member_gets_the_backup_with_the_others_on_a_free_host() {
    let mut cluster = SimulatedCluster::with_hosts(4).await;
    cluster.enable_backups().await;
    cluster.compose_up(0, &with_leader()).await;
    cluster.write_data("shop-b-1", "table", "orders");
    cluster.elect(&["shop-b-1"]).await;
    cluster.backups(0).create("shop").await.unwrap();
    cluster.write_data("shop-c-1", "table", "later");
    let host = cluster.running_host("shop-b-1");
    cluster.forget_host(host).await;
    wait(30).await;
    let (request, other) = (RestoreRequest::new("shop/db"), (host + 1) % 3);
    let backups = cluster.backups(other);
    assert_fails(
        backups.restore(&request).await,
        &["shop/b", "compose create"],
    );
    let docker = cluster.docker(other);
    docker.create_all(&with_leader(), false).await.unwrap();
    wait(5).await;
    let election = async {
        wait(60).await;
        cluster.elect(&["shop-b-1"]).await;
    };
    tokio::join!(backups.restore(&request), election).0.unwrap();
    assert_eq!(cluster.tables(), ["orders"; 3]);
    assert_eq!(cluster.status(other).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_group_gets_the_backup_of_the_single_service_that_had_its_name() {
    let cluster = SimulatedCluster::with_backups().await;
    cluster
        .compose_up(0, &[daily(Service::with_volume("db"))])
        .await;
    cluster.write_data("shop-db-1", "table", "orders");
    let backup = cluster.backups(0).create("shop/db").await.unwrap();
    cluster.docker(0).down(&[]).await.unwrap();
    cluster.compose_up(0, &with_leader()).await;
    cluster.elect(&["shop-a-1"]).await;
    let request = RestoreRequest::new("shop/db").backup(backup.id);
    cluster.restore_and_elect(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["orders"; 3]);
}

#[tokio::test(start_paused = true)]
async fn new_volumes_of_all_members_need_the_id_of_a_backup() {
    let cluster = SimulatedCluster::with_backup_of_leader().await;
    cluster.docker(0).down(&with_leader()).await.unwrap();
    cluster.compose_up(0, &with_leader()).await;
    cluster.elect(&["shop-a-1"]).await;
    wait(90).await;
    let request = RestoreRequest::new("shop/db");
    assert_fails(cluster.backups(0).restore(&request).await, &["--backup ID"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_is_gone_returns_only_into_all_of_its_members() {
    let cluster = SimulatedCluster::with_members(&with_leader()).await;
    let (backups, mut settings) = (cluster.backups(0), BackupSettings::default());
    settings.repository = Some("s3:https://s3.test/backups".to_owned());
    backups.set(&settings).await.unwrap();
    cluster.elect(&["shop-b-1"]).await;
    backups.create("shop").await.unwrap();
    let docker = cluster.docker(0);
    docker.down(&with_leader()).await.unwrap();
    wait(10).await;
    let request = RestoreRequest::new("shop");
    assert_fails(backups.restore(&request).await, &["compose create"]);
    docker.create_all(&with_leader(), false).await.unwrap();
    wait(5).await;
    backups.restore(&request).await.unwrap();
    assert_eq!(cluster.tables(), ["shop-b-1"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_during_a_restore_leaves_no_member_with_other_data() {
    let mut cluster = SimulatedCluster::with_backup_of_leader().await;
    let id = cluster.listed(0, "shop/db").await.remove(0).id;
    let (request, mut outcomes) = (RestoreRequest::new("shop/db").backup(id), BTreeSet::new());
    let mut restores = 0;
    for step in (0..).step_by(3) {
        for name in MEMBERS {
            cluster.write_data(name, "table", "later");
        }
        cluster.elect(&["shop-b-1"]).await;
        let (backups, victim) = (cluster.backups(2), step % 2);
        let paused = cluster.hosts[victim].engine.state().pause_after(step);
        let pause = tokio::select! {
            pause = paused => pause.unwrap(),
            _ = backups.restore(&request) => break,
        };
        cluster.power_off(victim).await;
        drop(pause);
        cluster.power_on(victim).await;
        wait(60).await;
        let tables = BTreeSet::from(cluster.tables());
        assert_eq!(tables.len(), 1, "step {step}: {tables:?}");
        restores += usize::from(tables.contains("shop-b-1"));
        outcomes.extend(tables);
        // Later steps only wait for the election.
        if restores == 8 {
            break;
        }
    }
    assert_eq!(Vec::from_iter(outcomes), ["later", "shop-b-1"]);
}

#[tokio::test(start_paused = true)]
async fn a_backup_of_the_project_names_the_services_that_the_labels_of_a_group_leave_out() {
    let mut services = Vec::from(with_leader());
    services.push(Service::with_volume("web"));
    let cluster = SimulatedCluster::with_members(&services).await;
    cluster.elect(&["shop-b-1"]).await;
    let backup = cluster.backups(0).create("shop").await.unwrap();
    assert_eq!((&*backup.service, backup.further.len()), ("shop/db", 0));
    assert_eq!(backup.skipped, ["shop/web"]);
    let backup = cluster.backups(0).create("shop/web").await.unwrap();
    assert_eq!((&*backup.service, backup.skipped.len()), ("shop/web", 0));
    let restored = cluster
        .restore_and_elect(&RestoreRequest::new("shop"))
        .await;
    assert_eq!(restored.unwrap().skipped, ["shop/web"]);
}
