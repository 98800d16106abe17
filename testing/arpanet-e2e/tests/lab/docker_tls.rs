//! Access to the Docker APIs of all nodes with the cluster's certificates.

use crate::test_lab::{BINARY, DOCKER, TestLab, assert_contains};
use crate::waiting::wait_for;

const CERTIFICATES: &str = "/var/lib/arpanet2/docker-client";
const TLS_PORT: &str = "-H tcp://10.254.0.2:2376";
const LIST_NAMES: &str = "ps --format {{.Names}}";

#[arpanet_live::needs(docker)]
#[test]
fn root_reaches_every_engine_with_certificates_that_follow_the_cluster_key() {
    let lab = TestLab::start_with_docker(2);
    lab.add_settings("node2", "docker_api_plaintext = false");
    lab.create_cluster();
    lab.docker_run_idle("node2", "c1", "");
    let remote = |args: &str| {
        let script =
            format!("env PATH=/usr/bin:/bin DOCKER_HOST=tcp://x {BINARY} docker 0.2 -- {args}");
        lab.try_run_args("node1", &["sh", "-c", &script])
    };
    let check_access = || {
        let names = remote("ps --format '{{.Names}}'");
        assert_eq!((names.code, &names.out[..]), (Some(0), "c1"), "{names:?}");
    };
    check_access();
    assert_eq!(lab.resolve("node1", "docker").len(), 2);
    // Ten megabytes in both directions, and the exit code of a command.
    lab.shell("node1", "head -c 10485760 /dev/urandom > /tmp/in");
    let echoed = remote("run --rm -i arpanet2-lab cat < /tmp/in | cmp - /tmp/in");
    assert_eq!((echoed.code, &echoed.err[..]), (Some(0), ""), "{echoed:?}");
    assert_eq!(remote("exec c1 sh -c 'exit 42'").code, Some(42));
    let modes = lab.run(
        "node1",
        &format!("stat -c %a:%n {CERTIFICATES} {CERTIFICATES}/key.pem"),
    );
    assert_eq!(
        modes,
        format!("700:{CERTIFICATES}\n600:{CERTIFICATES}/key.pem")
    );

    // The plaintext port is closed by the settings. The other one requires TLS and a certificate.
    let authority = format!("--tlsverify --tlscacert {CERTIFICATES}/ca.pem {TLS_PORT} ps");
    for (args, reason) in [
        ("-H tcp://10.254.0.2:2375 ps", "Cannot connect"),
        (format!("{TLS_PORT} ps").as_str(), "needs TLS"),
        (authority.as_str(), "certificate required"),
    ] {
        let rejected = lab.try_docker("node1", args);
        assert!(rejected.err.contains(reason), "{args}: {rejected:?}");
    }

    // Certificates are replaced with the cluster key, and the previous ones expire soon.
    lab.run("node1", &format!("cp -r {CERTIFICATES} /var/lib/previous"));
    let with_previous = format!(
        "env DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=/var/lib/previous {DOCKER} {TLS_PORT} {LIST_NAMES}"
    );
    assert_eq!(lab.run("node1", &with_previous), "c1");
    for line in ["rekey", "passwd Pears"] {
        lab.arpanet2("node1", line);
        check_access();
    }
    wait_for(
        "the previous certificate is rejected",
        || lab.try_run("node1", &with_previous),
        |rejected| rejected.code == Some(1),
    );
    check_access();

    // `setup` creates contexts of the Docker client, which `reset` removes.
    let config = "env DOCKER_CONFIG=/var/lib/docker-settings";
    let setup = || lab.run("node1", &format!("{config} {BINARY} setup"));
    let changes = setup();
    assert_contains(&changes, &["write the Docker context arpanet2-0.2"]);
    assert!(setup().contains("nothing to change"));
    let with_context = format!("{config} {DOCKER} --context arpanet2-0.2 {LIST_NAMES}");
    assert_eq!(lab.run("node1", &with_context), "c1");
    lab.arpanet2("node1", "rekey");
    assert_eq!(lab.run("node1", &with_context), "c1");
    lab.arpanet2("node1", "reset --yes");
    let files = lab.try_run("node1", "ls /var/lib/docker-settings");
    assert_eq!(files.out, "", "{files:?}");
}
