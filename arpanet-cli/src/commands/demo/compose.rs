//! The first part of the demo: a deploy and a failover, on hosts with Docker.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_node::files::file_error;

use super::{Demo, StepLog};

const FILE: &str = r#"
name: shop
services:
  web:
    image: arpanet2-lab
    command: [sh, -c, "echo $VERSION >/tmp/index.html; exec httpd -f -h /tmp"]
    stop_signal: SIGKILL
    restart: unless-stopped
    deploy: {replicas: 3}
    labels: {arpanet.ingress: "8080:80"}
"#;
/// `$0` is this program, `$1` the directory of Docker's plugins, and `$2` the compose file.
const PRELUDE: &str = r#"
set -e
export DOCKER_HOST=unix:///run/arpanet2/docker.sock DOCKER_CONFIG="$1"
file=$2
up() { echo "$file" | VERSION=$1 docker compose -f - up -d 2>/run/up.log || { cat /run/up.log >&2; exit 1; }; }
page() { "$0" fetch http://192.168.8.121:8080/; }
within() { for _ in $(seq 300); do eval "$1" >/dev/null 2>&1 && return; sleep 0.1; done; echo "timed out: $1" >&2; exit 1; }
"#;
const UP: &str = r#"within '[ $(docker info -f "{{.Labels}}" | grep -o arpanet.node | wc -l) = 3 ]'; up 1; within page"#;
const DEPLOY: &str = r#"
(until [ -e /run/deployed ]; do page >/dev/null || echo failed; sleep 0.05; done >/run/failures 2>&1) &
up 2; touch /run/deployed; wait
[ ! -s /run/failures ] && [ "$(page)" = 2 ] || { cat /run/failures >&2; exit 1; }
"#;
/// Waits until each replica has two deputies. A stored recipe is not enough: a deputy acts only after its name is published.
const PREPARE: &str = r#""$0" failover on --grace 5s; within '[ $("$0" failover | grep -c "^shop-web-[0-9] .*, node") = 3 ]'"#;
const RECOVER: &str =
    r#"within '[ $(docker ps --format "{{.Status}}" | grep -c "^Up.*node[12]") = 3 ]'; page"#;

fn docker_config() -> PathBuf {
    let in_home = || std::env::home_dir().unwrap_or_default().join(".docker");
    std::env::var_os("DOCKER_CONFIG").map_or_else(in_home, PathBuf::from)
}

/// Whether this machine has an engine, Compose, and the program of the lab's image. Its client contacts no engine for that.
pub(super) fn is_possible() -> bool {
    let succeeds = |program: &str, args: &[&str]| {
        let status = Command::new(program)
            .args(args)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        status.is_ok_and(|it| it.success())
    };
    // The root of a user namespace cannot run an engine.
    let is_root =
        std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|it| it.contains("4294967295"));
    is_root
        && Path::new("/bin/busybox").exists()
        && succeeds("dockerd", &["--version"])
        && succeeds("docker", &["compose", "version"])
}

impl Demo {
    pub(super) async fn show_compose(&self, steps: &mut StepLog) -> Result<()> {
        let join = async {
            self.exec("node1", "boot 0.1").await?;
            self.exec("node2", "server 0.2 0.1 192.168.8.120").await?;
            self.exec("node3", "server 0.3 0.1 192.168.8.120").await
        };
        steps.run("cluster", "they form a cluster", join).await?;
        for (step, text, script) in [
            ("up", "docker compose up starts a replica on each host", UP),
            (
                "deploy",
                "docker compose up deploys a new version, and no request fails",
                DEPLOY,
            ),
            ("protect", "arpanet2 failover on --grace 5s", PREPARE),
        ] {
            steps.run(step, text, self.run_script(script)).await?;
        }
        self.lab.kill("node3").await?;
        let text = "node3 loses its power: its replica starts on another host";
        steps.run("failover", text, self.run_script(RECOVER)).await
    }

    async fn run_script(&self, script: &str) -> Result<()> {
        let mut command =
            self.lab
                .command("node1", 0, &["sh", "-c", &format!("{PRELUDE}{script}")])?;
        command.arg(&self.program).arg(docker_config()).arg(FILE);
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        let output = output.map_err(file_error("run", Path::new("sh")))?;
        match output.status.success() {
            true => Ok(()),
            false => Err(Error::new(
                ErrorKind::Internal,
                String::from_utf8_lossy(output.stderr.trim_ascii()).into_owned(),
            )),
        }
    }
}
