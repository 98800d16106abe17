//! A restore replaces the data of all members, from a dump and from files.

use arpanet_core::backup::{BackupsStatus, Restored};

use super::super::project::Compose;
use super::{Database, TIMEOUT};
use crate::waiting::wait_for_within;

const ROWS: &str = "select count(*), sum(number) from rows";

impl Database {
    /// Returns the id of the backup with the earlier data.
    #[track_caller]
    fn restore(&self, arguments: &str) -> Option<String> {
        let command = format!("arpanet2 backups restore {arguments} --yes --json");
        let first = serde_json::from_str::<Restored>(&self.run("node2", &command)).unwrap();
        let mut all = std::iter::once(&first).chain(&first.further);
        all.find_map(|member| Some(member.previous.as_ref()?.id.clone()))
    }

    /// Compares the rows, also after the leader has handed over to a standby.
    #[track_caller]
    fn assert_all_members_have(&self, rows: &str) {
        self.wait_until_whole();
        assert_eq!(self.sql(ROWS), rows);
        let former = self.leader_host();
        let member = self.member_on(former).unwrap();
        self.run("node1", &format!("docker stop {member}"));
        let query = || self.try_sql(self.other_than(former), ROWS);
        wait_for_within("a new leader", TIMEOUT, query, |output| output.is_success());
        self.run("node1", &format!("docker start {member}"));
        self.wait_until_whole();
        assert_ne!(self.leader_host(), former);
        assert_eq!(self.sql(ROWS), rows);
    }
}

#[arpanet_live::needs(docker, current-docker, clients, conda, python)]
#[test]
fn a_restore_replaces_the_rows_of_all_members() {
    let database = Database::start(Compose::V2, 3);
    database.sql("create table rows as select generate_series(1, 1000) as number");
    let saved = database.sql(ROWS);
    let backup = database.run("node3", "arpanet2 backups create shop --json");
    let backup = serde_json::from_str::<arpanet_core::backup::Backup>(&backup).unwrap();
    assert!(backup.is_dump && backup.further.is_empty(), "{backup:?}");
    // Patroni would promote no member that is this far behind its last leader.
    database.sql("insert into rows select generate_series(1001, 100000)");
    let later = database.sql(ROWS);

    let files = database.restore(&format!("shop/db --backup {}", backup.id));
    database.assert_all_members_have(&saved);
    database.restore(&format!("shop/db --backup {}", files.unwrap()));
    database.assert_all_members_have(&later);

    database.run("node1", "docker compose down -v; docker compose create");
    database.restore(&format!("shop --backup {}", backup.id));
    database.run("node1", "docker compose up -d --wait");
    assert_eq!(database.sql(ROWS), saved);
    let status = database.run("node1", "arpanet2 backups --json");
    let services = serde_json::from_str::<BackupsStatus>(&status)
        .unwrap()
        .services;
    let names = Vec::from_iter(services.iter().map(|service| &service.name));
    assert_eq!(names, ["shop/db"]);
}
