//! Tests the undo log with the real kernel: after changes are undone, the host must be in its original state.

use std::fs;
use std::path::PathBuf;

use arpanet_core::ErrorKind;
use arpanet_netlink::{
    HostSnapshot, MacAddr, Namespace, Netlink, RecordedChange, Route, Rule, RuleAction, UndoLog,
    VethPair,
};

struct Fixture {
    directory: tempfile::TempDir,
    host: Netlink,
}

impl Fixture {
    /// Creates a namespace that represents a host.
    async fn new() -> Self {
        let namespace = Namespace::create().unwrap();
        let host = namespace.netlink().unwrap();
        host.set_link_up("lo", true).await.unwrap();
        Self {
            directory: tempfile::tempdir().unwrap(),
            host,
        }
    }

    fn open_log(&self) -> UndoLog {
        UndoLog::open(self.directory.path().join("undo-log"), self.host.clone()).unwrap()
    }

    fn pin(&self) -> PathBuf {
        self.directory.path().join("router")
    }

    /// Returns one change of every kind, similar to those at a node's start.
    fn changes(&self) -> Vec<RecordedChange> {
        let mac = MacAddr::new([2, 0, 0, 0, 0, 9]);
        vec![
            RecordedChange::PinNamespace { path: self.pin() },
            RecordedChange::AddVeth(VethPair::new("arpanet0", "host0", self.pin(), mac, 1420)),
            RecordedChange::AddAddress {
                link: "arpanet0".to_owned(),
                address: "10.255.0.1/32".parse().unwrap(),
            },
            RecordedChange::AddRule(
                Rule::new(1010, RuleAction::Lookup(1010))
                    .iif("lo")
                    .to("10.0.0.0/8".parse().unwrap()),
            ),
            RecordedChange::AddRoute(Route::prohibit("10.0.0.0/8".parse().unwrap()).table(1010)),
            RecordedChange::DeclareRulesWithin(prohibit_rule("10.0.0.0/8")),
        ]
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        Namespace::unpin(self.pin()).unwrap();
    }
}

/// Returns a rule that rejects packets to these addresses.
fn prohibit_rule(to: &str) -> Rule {
    Rule::new(1016, RuleAction::Prohibit).to(to.parse().unwrap())
}

async fn assert_state(host: &Netlink, expected: &HostSnapshot) {
    let differences = expected.difference(&host.snapshot().await.unwrap());
    assert!(differences.is_empty(), "{differences:?}");
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn undo_all_restores_the_host_after_a_restart() {
    let fixture = Fixture::new().await;
    let before = fixture.host.snapshot().await.unwrap();

    let log = fixture.open_log();
    log.apply_all(fixture.changes()).await.unwrap();
    let after = fixture.host.snapshot().await.unwrap();
    assert!(
        after.difference(&before).len() >= 4,
        "{:?}",
        before.difference(&after)
    );

    // Simulates a crash and a restart: all changes are still in effect.
    drop(log);
    let log = fixture.open_log();
    assert_eq!(log.active_changes().await.len(), fixture.changes().len());
    log.apply_all(fixture.changes()).await.unwrap();
    assert_state(&fixture.host, &after).await;
    assert_eq!(log.active_changes().await.len(), fixture.changes().len());

    for _ in 0..2 {
        log.undo_all().await.unwrap();
        assert_state(&fixture.host, &before).await;
        assert!(!fixture.pin().exists());
    }
}

/// Simulates a crash after each change. The log always contains at least the changes that were applied.
#[arpanet_live::needs(root)]
#[tokio::test]
async fn undo_all_restores_the_host_after_a_crash_at_any_point() {
    let fixture = Fixture::new().await;
    let path = fixture.directory.path().join("undo-log");
    let before = fixture.host.snapshot().await.unwrap();
    let log = fixture.open_log();
    log.apply_all(fixture.changes()).await.unwrap();
    let written = fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = written.split_inclusive('\n').collect();
    assert_eq!(lines.len(), fixture.changes().len());
    log.undo_all().await.unwrap();
    drop(log);
    for applied in 0..lines.len() {
        let next = &lines[applied][..lines[applied].len() / 2];
        for written in [
            // Changes applied one by one: the next record is written completely or partly.
            lines[..=applied].concat(),
            format!("{}{next}", lines[..applied].concat()),
            // Changes applied together: all records are written first.
            lines.concat(),
        ] {
            let log = fixture.open_log();
            let changes = fixture.changes().into_iter().take(applied);
            log.apply_all(changes).await.unwrap();
            drop(log);
            fs::write(&path, written).unwrap();
            fixture.open_log().undo_all().await.unwrap();
            let reset = fixture.host.snapshot().await.unwrap();
            assert_eq!(before.difference(&reset), Vec::<String>::new(), "{applied}");
            assert!(!fixture.pin().exists());
            assert_eq!(fs::read_to_string(&path).unwrap(), "");
        }
    }
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn repairs_changes_that_others_have_undone() {
    let fixture = Fixture::new().await;
    let log = fixture.open_log();
    log.apply_all(fixture.changes()).await.unwrap();
    let after = fixture.host.snapshot().await.unwrap();
    let rules = fixture.host.rules().await.unwrap();
    fixture
        .host
        .delete_rule(rules.iter().find(|rule| rule.priority == 1010).unwrap())
        .await
        .unwrap();
    fixture
        .host
        .delete_address("arpanet0", "10.255.0.1/32".parse().unwrap())
        .await
        .unwrap();
    log.apply_all(fixture.changes()).await.unwrap();
    assert_state(&fixture.host, &after).await;
    log.undo_all().await.unwrap();
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn undoes_earlier_changes_when_one_fails() {
    let fixture = Fixture::new().await;
    let before = fixture.host.snapshot().await.unwrap();
    let log = fixture.open_log();
    let mut changes = fixture.changes();
    changes.push(RecordedChange::AddAddress {
        link: "nothing".to_owned(),
        address: "10.255.0.1/32".parse().unwrap(),
    });
    let error = log.apply_all(changes).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert_state(&fixture.host, &before).await;
    assert_eq!(log.active_changes().await, []);
    assert!(!fixture.pin().exists());
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn leaves_existing_rules_and_links_alone() {
    let fixture = Fixture::new().await;
    let existing_rule = Rule::new(1010, RuleAction::Prohibit).to("10.0.0.0/8".parse().unwrap());
    fixture.host.add_rule(&existing_rule).await.unwrap();
    fixture.host.add_bridge("arpanet0").await.unwrap();
    let before = fixture.host.snapshot().await.unwrap();
    let log = fixture.open_log();
    log.apply(RecordedChange::AddRule(existing_rule))
        .await
        .unwrap();
    assert_eq!(log.active_changes().await, []);
    let error = log.apply_all(fixture.changes()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(error.hint().unwrap().contains("ip link del arpanet0"));
    log.undo_all().await.unwrap();
    assert_state(&fixture.host, &before).await;
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn undo_succeeds_in_a_new_namespace() {
    let fixture = Fixture::new().await;
    fixture
        .open_log()
        .apply_all(fixture.changes())
        .await
        .unwrap();
    // After a simulated power loss, the log still exists but the network namespace is new.
    Namespace::unpin(fixture.pin()).unwrap();
    let fresh = Namespace::create().unwrap().netlink().unwrap();
    let before = fresh.snapshot().await.unwrap();
    let log = UndoLog::open(fixture.directory.path().join("undo-log"), fresh.clone()).unwrap();
    log.undo_all().await.unwrap();
    assert_state(&fresh, &before).await;
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn adds_and_removes_declared_rules_without_writing_the_log() {
    let fixture = Fixture::new().await;
    let other = prohibit_rule("192.168.0.0/16");
    fixture.host.add_rule(&other).await.unwrap();
    let before = fixture.host.snapshot().await.unwrap();
    let log = fixture.open_log();
    log.apply(RecordedChange::DeclareRulesWithin(prohibit_rule(
        "10.0.0.0/8",
    )))
    .await
    .unwrap();
    let path = fixture.directory.path().join("undo-log");
    let written = fs::read(&path).unwrap();

    let rules = ["10.1.0.0/16", "10.2.0.0/16"].map(prohibit_rule);
    log.apply_all(rules.clone().map(RecordedChange::AddRule))
        .await
        .unwrap();
    log.undo(&RecordedChange::AddRule(rules[0].clone()))
        .await
        .unwrap();
    let now = fixture.host.rules().await.unwrap();
    assert_eq!(rules.map(|rule| now.contains(&rule)), [false, true]);
    assert_eq!(fs::read(&path).unwrap(), written);

    drop(log);
    fixture.open_log().undo_all().await.unwrap();
    assert_state(&fixture.host, &before).await;
}
