//! Tests of the files, the name, the user and the environment of a container.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use arpanet_core::runtime::{ExecSpec, Runtime};
use arpanet_testkit::waiting::wait_until;

use crate::exec::run_command;
use crate::fixture::{
    ProcessFixture, TIMEOUT, init_pid, name, read_output_file, run, run_on_this_thread, shell,
    unshare_mounts,
};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    provides_resolver_hosts_and_hostname,
    applies_user_directory_and_environment,
    hides_secrets_from_other_users
];
pub(crate) const STANDALONE_TESTS: &[(&str, fn())] = tests![
    restores_resolv_conf_after_the_host_replaces_its_own,
    supports_a_resolv_conf_that_links_into_run
];

async fn provides_resolver_hosts_and_hostname(fixture: ProcessFixture) {
    let original = fs::read("/etc/resolv.conf").unwrap();
    let runtime = fixture.open_runtime().await;
    let out = fixture.file("out");
    let script = format!(
        "exec > {}; cat /etc/resolv.conf; hostname; cat /etc/hosts; echo $$; \
         ls /sys/class/net; ls -d /proc/[0-9]* | wc -l; echo end; sleep 1000",
        out.display()
    );
    let mut spec = shell("w1", &script).addr("10.1.0.5/16".parse().unwrap());
    spec.dns = vec!["169.254.1.1".parse().unwrap()];
    spec.dns_search = vec!["service.consul".to_owned()];
    run(&runtime, &spec).await;
    let text = read_output_file(&out).await;
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines[..3],
        ["nameserver 169.254.1.1", "search service.consul", "w1"]
    );
    assert!(lines.contains(&"10.1.0.5\tw1"), "{text}");
    assert!(text.contains("127.0.0.1\tlocalhost"), "{text}");
    // The container sees only its own processes and interfaces, and the shell has the process id 2.
    let tail: Vec<&str> = lines.iter().rev().take(3).copied().collect();
    assert_eq!(tail[1..], ["lo", "2"], "{text}");
    let processes: u32 = tail[0].parse().unwrap();
    assert!(processes < 8, "{text}");
    assert_eq!(fs::read("/etc/resolv.conf").unwrap(), original);
    assert_ne!(nix::unistd::gethostname().unwrap(), "w1");
}

/// Mounts a directory over another one, for this thread and its containers only.
fn bind_over(path: &str, replacement: &Path) {
    let none = None::<&str>;
    let flags = nix::mount::MsFlags::MS_BIND;
    nix::mount::mount(Some(replacement), path, none, flags, none).unwrap();
}

/// Replaces /etc for this thread and its containers only.
fn replace_etc(fixture: &ProcessFixture) -> PathBuf {
    let etc = fixture.file("etc");
    fs::create_dir(&etc).unwrap();
    for file in ["passwd", "group", "ld.so.cache"] {
        let _ = fs::copy(format!("/etc/{file}"), etc.join(file));
    }
    bind_over("/etc", &etc);
    etc
}

fn supports_a_resolv_conf_that_links_into_run() {
    unshare_mounts();
    let fixture = ProcessFixture::new();
    let (etc, run_dir) = (replace_etc(&fixture), fixture.file("run"));
    fs::create_dir_all(run_dir.join("resolve")).unwrap();
    fs::write(run_dir.join("resolve/stub"), "nameserver 192.0.2.1\n").unwrap();
    std::os::unix::fs::symlink("../run/resolve/stub", etc.join("resolv.conf")).unwrap();
    bind_over("/run", &run_dir);
    run_on_this_thread(3 * TIMEOUT, async {
        let runtime = fixture.open_runtime().await;
        let without_dns = run(&runtime, &shell("w1", "sleep 1000")).await;
        let mut spec = shell("w2", "sleep 1000");
        spec.dns = vec!["169.254.1.1".parse().unwrap()];
        let with_dns = run(&runtime, &spec).await;
        for (container, server) in [(&without_dns, "192.0.2.1"), (&with_dns, "169.254.1.1")] {
            let spec = ExecSpec::new(["cat", "/etc/resolv.conf"]);
            let (out, err, code) = run_command(&runtime, container.name.as_str(), &spec).await;
            assert_eq!((out, code), (format!("nameserver {server}\n"), 0), "{err}");
        }
        let host = fs::read_to_string("/etc/resolv.conf").unwrap();
        assert_eq!(host, "nameserver 192.0.2.1\n");
        runtime.remove(&name("w1")).await.unwrap();
        runtime.remove(&name("w2")).await.unwrap();
    });
}

fn restores_resolv_conf_after_the_host_replaces_its_own() {
    unshare_mounts();
    let fixture = ProcessFixture::new();
    let etc = replace_etc(&fixture);
    fs::write(etc.join("resolv.conf"), "nameserver 192.0.2.1\n").unwrap();
    run_on_this_thread(3 * TIMEOUT, async {
        let runtime = fixture.open_runtime().await;
        let mut spec = shell("w1", "sleep 1000");
        spec.dns = vec!["169.254.1.1".parse().unwrap()];
        let container = run(&runtime, &spec).await;
        let resolv_conf = format!("/proc/{}/root/etc/resolv.conf", init_pid(&container));
        let is_mounted = || {
            fs::read_to_string(&resolv_conf).is_ok_and(|text| text == "nameserver 169.254.1.1\n")
        };
        assert!(is_mounted());
        for _ in 0..3 {
            fs::write(etc.join("fresh"), "nameserver 192.0.2.2\n").unwrap();
            fs::rename("/etc/fresh", "/etc/resolv.conf").unwrap();
            wait_until("the container's file is restored", TIMEOUT, async || {
                is_mounted()
            })
            .await;
        }
        // The new file is a link to another directory, where the next one replaces its target.
        fs::create_dir(etc.join("run")).unwrap();
        fs::write(etc.join("run/stub"), "nameserver 192.0.2.3\n").unwrap();
        std::os::unix::fs::symlink("run/stub", etc.join("fresh")).unwrap();
        fs::rename("/etc/fresh", "/etc/resolv.conf").unwrap();
        wait_until("the container's file is restored", TIMEOUT, async || {
            is_mounted()
        })
        .await;
        fs::write(etc.join("run/fresh"), "nameserver 192.0.2.4\n").unwrap();
        fs::rename("/etc/run/fresh", "/etc/run/stub").unwrap();
        wait_until("the container's file is restored", TIMEOUT, async || {
            is_mounted()
        })
        .await;
        let host = fs::read_to_string("/etc/resolv.conf").unwrap();
        assert_eq!(host, "nameserver 192.0.2.4\n");
        runtime.remove(&name("w1")).await.unwrap();
    });
}

async fn applies_user_directory_and_environment(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let out = fixture.file("out");
    let script = format!(
        "exec > {}; id -u; id -g; id -G; pwd; echo $A; umask; env | grep -c CARGO; echo end",
        out.display()
    );
    let mut spec = shell("w1", &script).env("A", "a value");
    spec.user = Some("4711:4712".to_owned());
    spec.workdir = Some("/usr".to_owned());
    run(&runtime, &spec).await;
    let text = read_output_file(&out).await;
    let lines: Vec<&str> = text.lines().collect();
    let expected = ["4711", "4712", "4712", "/usr", "a value", "0022", "0"];
    assert_eq!(lines, expected);
}

async fn hides_secrets_from_other_users(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let spec = shell("w1", "sleep 1000").env("PASSWORD", "secret");
    run(&runtime, &spec).await;
    let mode = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let state_dir = fixture.state_dir();
    assert_eq!(mode(&state_dir), 0o700);
    assert_eq!(mode(&state_dir.join("w1")), 0o700);
    for file in ["spec.json", "status.json", "log", "shim.log", "shim.lock"] {
        assert_eq!(mode(&state_dir.join("w1").join(file)), 0o600, "{file}");
    }
    let debug_output = format!("{:?}", runtime.inspect(&name("w1")).await.unwrap());
    assert!(!debug_output.contains("secret"), "{debug_output}");
}
