//! `arpanet2 pull` and the pull policies of `arpanet2 run`, with a registry of the test and a real engine.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use arpanet_test_support::registry::TestRegistry;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use tokio::runtime::Runtime;

use crate::test_lab::{BINARY, DOCKER, ProcessOutput, TestLab, assert_contains};

const HOST: &str = "node1";

/// Runs `arpanet2` with the Docker client's configuration in this directory, which can also contain credential helpers.
fn try_arpanet2(lab: &TestLab, config: &Path, line: &str) -> ProcessOutput {
    let config = config.display();
    let path = format!("{config}:/usr/sbin:/usr/bin:/sbin:/bin");
    lab.try_run(
        HOST,
        &format!("env DOCKER_CONFIG={config} PATH={path} {BINARY} {line}"),
    )
}

/// Checks that a command has failed with an error that ends with `message`, whatever its causes are.
fn check_error(output: &ProcessOutput, message: &str, hint: &str) {
    assert_eq!((output.code, &output.out[..]), (Some(1), ""), "{output:?}");
    let find = |prefix: &str| {
        let mut lines = output.err.lines();
        lines
            .find_map(|line| line.strip_prefix(prefix))
            .unwrap_or_default()
    };
    assert!(find("error: ").ends_with(message), "{output:?}");
    assert!(find("hint: ").contains(hint), "{output:?}");
}

#[arpanet_live::needs(docker)]
#[test]
fn pulls_images_with_progress_and_explains_failures() {
    let lab = TestLab::start_with_docker(1);
    lab.arpanet2(HOST, "boot 0.1 Apples");
    let namespace = lab.namespace(HOST);
    let runtime = Runtime::new().unwrap();
    let registry = runtime.block_on(TestRegistry::serve(&namespace));
    let config = tempfile::tempdir().unwrap();
    let try_arpanet2 = |line: &str| try_arpanet2(&lab, config.path(), line);

    let web = registry.image("team/web:1");
    let pulled = try_arpanet2(&format!("pull {web}"));
    assert_eq!(pulled.code, Some(0), "{pulled:?}");
    assert!(pulled.out.starts_with("sha256:"), "{pulled:?}");
    assert!(
        pulled.err.starts_with(&format!("pulling {web}")),
        "{pulled:?}"
    );
    let layers = pulled.err.lines().filter(|line| line.ends_with(": done"));
    assert_eq!(layers.count(), 3, "{pulled:?}");
    let again = try_arpanet2(&format!("pull {web} --json"));
    let again: serde_json::Value = serde_json::from_str(&again.out).unwrap();
    assert_eq!(again["is_new"], false);
    assert_eq!(again["id"], *pulled.out);

    let other = registry.image("other:1");
    let run = |policy: &str, image: &str, name: &str| {
        try_arpanet2(&format!(
            "run --pull {policy} --image {image} --name {name} -- sleep 600"
        ))
    };
    let never = run("never", &other, "w1");
    check_error(&never, "its pull policy is never", "pull it first");
    let missing = run("missing", &other, "w1");
    assert_eq!(
        (missing.code, &missing.out[..]),
        (Some(0), "w1"),
        "{missing:?}"
    );
    assert_contains(&missing.err, &[": done"]);
    assert_eq!(run("always", &web, "w2").code, Some(0));
    assert_eq!(run("never", &web, "w3").code, Some(0));
    assert_eq!(run("sometimes", &web, "w4").code, Some(2));

    let unknown = try_arpanet2(&format!("pull {}", registry.image("nonexistent:1")));
    check_error(&unknown, "its registry does not have it", "check its name");
    let listener = namespace.run(|| TcpListener::bind("127.0.0.1:0"));
    let free_port = listener.unwrap().unwrap().local_addr().unwrap();
    let closed = try_arpanet2(&format!("pull {free_port}/web:1"));
    check_error(
        &closed,
        "its registry is out of reach",
        &free_port.to_string(),
    );
    assert_contains(&closed.err, &["connection refused"]);
    let invalid = try_arpanet2("pull registry.invalid/web:1");
    check_error(&invalid, "its registry is out of reach", "registry.invalid");
    assert_eq!(try_arpanet2("pull ../web").code, Some(2));
}

#[arpanet_live::needs(docker)]
#[test]
fn uses_the_credentials_of_docker_login() {
    let lab = TestLab::start_with_docker(1);
    lab.arpanet2(HOST, "boot 0.1 Apples");
    let runtime = Runtime::new().unwrap();
    let registry = runtime.block_on(TestRegistry::serve(&lab.namespace(HOST)));
    // The two variants of Base64 encode these characters differently.
    registry.require_credentials("jane", "Pears?>~");
    let image = registry.image("team/web:1");
    let name = registry.image("");
    let name = name.trim_end_matches('/');
    let config = tempfile::tempdir().unwrap();
    let pull = || try_arpanet2(&lab, config.path(), &format!("pull {image}"));
    let check_success = || {
        let pulled = pull();
        assert_eq!(pulled.code, Some(0), "{pulled:?}");
    };

    let hint = format!("docker login {name}");
    check_error(&pull(), "its registry requires a login", &hint);
    let file = config.path().join("config.json");
    let auth = BASE64_STANDARD.encode("jane:Apples");
    fs::write(
        &file,
        format!(r#"{{"auths": {{"{name}": {{"auth": "{auth}"}}}}}}"#),
    )
    .unwrap();
    check_error(&pull(), "its registry rejected the credentials", &hint);
    fs::write(&file, "{").unwrap();
    let damaged = pull();
    check_error(&damaged, "its registry requires a login", &hint);
    assert_contains(&damaged.err, &["warning: pulling without"]);

    // From a credential helper.
    let helper = config.path().join("docker-credential-test");
    let script = format!(
        "#!/bin/sh\nread -r registry\n[ \"$1 $registry\" = 'get {name}' ] || exit 1\necho '{{\"Username\": \"jane\", \"Secret\": \"Pears?>~\"}}'\n"
    );
    fs::write(&helper, script).unwrap();
    fs::set_permissions(&helper, Permissions::from_mode(0o755)).unwrap();
    fs::write(&file, r#"{"credsStore": "test"}"#).unwrap();
    check_success();

    // From the file that the Docker client writes.
    fs::remove_file(&file).unwrap();
    let config = config.path().display();
    let login = format!("{DOCKER} login -u jane --password-stdin {name}");
    lab.shell(
        HOST,
        &format!("echo 'Pears?>~' | DOCKER_CONFIG={config} {login}"),
    );
    check_success();
    let log = lab.run(HOST, "cat /var/lib/arpanet2/agent.log");
    assert!(!log.contains("Pears"), "{log}");
}
