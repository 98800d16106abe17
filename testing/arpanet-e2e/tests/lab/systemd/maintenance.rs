//! `upgrade --all` and `add-host --replace`, while clients keep sending requests.

use super::add_host::allow_logins;
use super::machine;
use super::machine::NetworkStack::Networkd;
use crate::test_lab::{assert_contains, previous_release};

/// Requests the site until the file `/run/done` exists, and writes the exit code of each request.
const REQUESTS: &str = "until test -e /run/done; do curl -sm 10 http://192.168.8.120:8080 >/dev/null; echo $?; sleep 0.02; done >/run/results";

#[arpanet_live::needs(systemd, previous)]
#[test]
fn a_cluster_of_the_previous_release_is_upgraded_and_gets_a_new_machine() {
    let [first, second, mut third] = machine::start([Networkd, Networkd, Networkd]);
    allow_logins(&first, &[&second, &third]);
    first.share(previous_release().as_ref(), "previous");
    // On a busy machine, a restart lasts so long that the node counts as down. So the site needs a second replica.
    first.run(
        "install /release/previous /usr/local/bin/arpanet2; arpanet2 boot 0.1 Apples
        arpanet2 add-host 192.168.8.121; arpanet2 add-host 192.168.8.122; arpanet2 label node3 disk=ssd
        docker --context arpanet2 network create shop
        for node in node1 node2; do
            docker --context arpanet2 run -d --init --restart always --network shop -l arpanet.node=$node -l arpanet.service=web -l arpanet.ingress=8080:80 box httpd -f
        done
        docker --context arpanet2 run -d --init --restart always -l arpanet.node=node3 -v data:/data box sleep 1h",
    );
    first.wait_until("arpanet2 status --check && curl -s http://192.168.8.120:8080");
    second.run(&format!("systemd-run -u requests sh -c '{REQUESTS}'"));
    let previous = first.run("/release/previous --version | cut -d' ' -f2");
    let versions = || first.run(&format!("arpanet2 nodes | grep -cF {previous} || true"));

    // A host that refuses the login stops the command before any change, and one with a read-only disk after the earlier nodes.
    let upgrade = "/release/arpanet2 upgrade --all /release/arpanet2";
    let refused = first.try_run(&format!("{upgrade} --ssh node3=nobody@192.168.8.122"));
    assert_contains(&refused.err, &["no node was upgraded", "Permission denied"]);
    assert_eq!(versions(), "3");
    second.run("mount -o bind,ro /usr/local/bin /usr/local/bin");
    assert_contains(
        &first.try_run(upgrade).err,
        &["node2 and the nodes after it were not upgraded"],
    );
    assert_eq!(versions(), "2");
    second.run("umount /usr/local/bin");
    assert_contains(
        &first.run(&format!("{upgrade} 2>&1")),
        &["all nodes are upgraded"],
    );
    assert_eq!(versions(), "0");
    assert_contains(
        &first.run(&format!("{upgrade} 2>&1")),
        &["node3 has that program already"],
    );
    assert_eq!(
        third.run("ls -A /usr/local/bin"),
        "arpanet2\narpanet2.previous"
    );

    // The third machine gets a new disk, with the same name and address.
    third.cut_power();
    third.replace_disk("192.168.8.122");
    third.power_on();
    third.wait_for_boot();
    first.run("rm ~/.ssh/id_ed25519 ~/.ssh/known_hosts");
    allow_logins(&first, &[&third]);
    first.wait_until("arpanet2 nodes | grep 'node3.*down'");
    assert_contains(
        &first.try_run("arpanet2 add-host 192.168.8.122").err,
        &["has the name of node3, which is down", "--replace"],
    );
    let output = first.run("arpanet2 add-host 192.168.8.122 --replace --yes 2>&1");
    assert_contains(
        &output,
        &[
            "gives up the data",
            "node3 is now a server node with the address 0.3",
        ],
    );
    assert_eq!(
        first.run("arpanet2 nodes | grep node3 | grep -o disk=ssd; arpanet2 nodes | wc -l"),
        "disk=ssd\n4"
    );

    second.run("touch /run/done");
    second.wait_until("! systemctl is-active requests");
    assert_eq!(second.run("sort -u /run/results"), "0");
}
