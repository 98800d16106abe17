//! What the example's `member.py` decides.

use std::time::Duration;

use super::super::project::Compose;
use super::{Database, TIMEOUT, guide};
use crate::test_lab::assert_contains;
use crate::waiting::{check_for, wait_for_text, wait_for_within};

const ORDERS: &str = "select string_agg(item, ' ') from orders";
const FIRST_ORDER: &str = "create table orders (item text); insert into orders values ('apples')";

impl Database {
    /// Empties the volume of a stopped member.
    fn empty(&self, member: &str) {
        let remove = "sh -c 'rm -r /data/*'";
        self.run(
            "node1",
            &format!("docker run --rm -v shop_{member}:/data arpanet2-lab {remove}"),
        );
    }

    fn log(&self, member: &str) -> String {
        let logs = format!("docker logs shop-{member}-1 2>&1 | grep '^member:' || true");
        self.run("node1", &logs)
    }
}

#[arpanet_live::needs(docker, current-docker, clients, conda, python)]
#[test]
fn members_repair_themselves_and_found_no_second_cluster() {
    let database = Database::start(Compose::V2, 3);
    database.sql(FIRST_ORDER);

    // db1 would found a first cluster. It is empty, as is db2, and the only data is unreachable.
    database.run("node1", "docker compose stop");
    database.empty("db1");
    database.empty("db2");
    database.run("node1", "docker start shop-db1-1 shop-db2-1");
    let waits = || database.log("db1").matches("belongs to no cluster").count();
    wait_for_within("db1 has started", TIMEOUT, waits, |count| *count == 2);
    let assert_one_founding = || assert_eq!(database.log("db1").matches("founds").count(), 1);
    check_for(Duration::from_secs(5), assert_one_founding);
    database.run("node1", "docker start shop-db3-1");
    check_for(Duration::from_secs(5), assert_one_founding);

    database.run("node1", &guide("sh last-member"));
    database.wait_until_whole();
    assert_contains(&database.log("db3"), &["founds the cluster, with the data"]);
    assert_eq!(database.sql(ORDERS), "apples");

    // The leader deletes WAL that a stopped standby needs.
    let leader = database.member_on(database.leader_host()).unwrap();
    let is_standby = |member: &&str| !leader.contains(*member);
    let standbys = Vec::from_iter(["db1", "db2", "db3"].into_iter().filter(is_standby));
    let (stopped, other) = (standbys[0], standbys[1]);
    let settings = "-s member_slots_ttl=0 -p wal_keep_size=16MB";
    let edit = format!("docker exec {leader} patronictl edit-config --force {settings}");
    database.run("node1", &format!("{edit}; docker compose stop {stopped}"));
    let query = "select slot_name from pg_replication_slots";
    let slots = || database.try_sql("node1", query).out;
    wait_for_within("only one slot", TIMEOUT, slots, |slots| slots == other);
    let switch =
        "-c \"insert into orders values ('pears')\" -c 'select pg_switch_wal()' -c checkpoint";
    database.run(
        "node1",
        &format!("for _ in 1 2 3 4 5 6; do docker exec {leader} psql {switch}; sleep 1; done"),
    );
    database.run("node1", &format!("docker compose start {stopped}"));
    database.wait_until_whole();
    wait_for_text("copies the data again", || database.log(stopped));

    // Other containers of the project reach neither etcd nor Patroni's commands.
    let curl = format!(
        "docker run --rm --network shop_default {} curl -sS -m 5",
        super::base_image()
    );
    assert_contains(
        &database
            .try_run("node1", &format!("{curl} db:2379/health"))
            .err,
        &["Failed to connect"],
    );
    assert_eq!(
        database.run("node1", &format!("{curl} -XPOST db:8008/reload")),
        "Access is denied"
    );
}
