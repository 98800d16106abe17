//! The guide's Valkey with Sentinel. The image has Debian's Redis under Valkey's names.

use super::super::HOSTS;
use super::super::project::{Compose, Project};
use super::{TIMEOUT, guide};
use crate::test_lab::ProcessOutput;
use crate::waiting::wait_for_within;

/// Creates the guide's image on the engine. `$1` is its name.
const CREATE_IMAGE: &str = r#"
unset DOCKER_HOST
root=$(mktemp -d -p .)
chmod 755 "$root"
docker export "$(docker create --name base arpanet2-lab true)" | tar -xC "$root"
docker rm base
for name in cli server; do cp /usr/bin/redis-$name "$root/bin/valkey-$name"; done
ldd /usr/bin/redis-cli /usr/bin/redis-server | grep -o '/[^ ]* (' | tr -d ' (' | sort -u | xargs cp --parents -Lt "$root"
echo valkey:x:999:999::/data:/bin/sh >>"$root/etc/passwd"
install -d -o 999 -g 999 "$root/data"
tar -cC "$root" --numeric-owner . | docker import --change 'VOLUME /data' - "$1"
"#;

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn the_name_follows_the_primary_that_sentinel_elects() {
    let project = Project::new(Compose::V2);
    let (lab, file) = (&project.lab, guide("yaml valkey"));
    let image = file
        .lines()
        .find_map(|line| line.strip_prefix("  image: "))
        .unwrap();
    project.run("node1", &format!("set -- {image}; {CREATE_IMAGE}"));
    std::fs::write(project.path("compose.yaml"), &file).unwrap();
    project.run("node1", "docker compose up -d --wait");

    let member = |host| lab.docker(host, "ps -q --filter label=arpanet.group=cache");
    let expect = |host, arguments: &str, part: &str| {
        let send = || {
            lab.try_docker(
                host,
                &format!("exec {} timeout 5 valkey-cli {arguments}", member(host)),
            )
        };
        wait_for_within(arguments, TIMEOUT, send, |reply| reply.out.contains(part));
    };
    let is_primary = |host| {
        lab.docker(host, &format!("exec {} valkey-cli role", member(host)))
            .starts_with("master")
    };
    let wait_until_whole = || {
        for host in HOSTS {
            expect(host, "-h cache info replication", "connected_slaves:2");
            expect(host, "-p 26379 info sentinel", "slaves=2,sentinels=3");
            let status = || lab.try_arpanet2(host, "status --check");
            wait_for_within("no problem", TIMEOUT, status, ProcessOutput::is_success);
        }
    };
    wait_until_whole();
    expect("node1", "-h cache set fruit apples", "OK");
    for host in HOSTS {
        expect(host, "get fruit", "apples");
    }

    let lost = HOSTS.into_iter().find(|host| is_primary(*host)).unwrap();
    lab.power_off(lost);
    for host in HOSTS.into_iter().filter(|host| *host != lost) {
        expect(host, "-h cache set other pears", "OK");
        expect(host, "-h cache get fruit", "apples");
    }
    // The former primary starts as a primary again, until Sentinel corrects it.
    lab.start_with_agent(lost);
    wait_until_whole();
    assert!(!is_primary(lost));
    expect(lost, "get other", "pears");

    for command in ["restart", "up -d --wait --force-recreate"] {
        let primary = HOSTS.into_iter().find(|host| is_primary(*host)).unwrap();
        project.run("node1", &format!("docker compose {command}"));
        assert!(!is_primary(primary), "{command}");
        wait_until_whole();
        expect(lost, "-h cache get other", "pears");
    }
}
