//! Images from Debian's `docker-registry`: digests, credentials, platforms, and the ids of copies.
//!
//! Each host serves the same storage at its own loopback address, where engines accept plain HTTP.

use serde_json::Value;
use tempfile::TempDir;

use crate::test_lab::{DOCKER, TestLab, assert_contains, shared_directory};
use crate::waiting::{wait_for_eq, wait_for_success};

const HOSTS: [&str; 3] = ["node1", "node2", "node3"];
const PUBLIC: &str = "127.0.0.1:5000";
/// Requires a login.
const PRIVATE: &str = "127.0.0.1:5001";
/// Runs only on `node1`.
const ISOLATED: &str = "127.0.0.1:5002";
/// The user `jane` with the password `Pears`.
pub(crate) const HTPASSWD: &str =
    "jane:$2b$04$abcdefghijklmnopqrstuus.aKB0m/ARANiOwI9RV5dschfJBB4my";
/// The architecture of the hosts, and another one. All images have the programs of the former.
const ARCHITECTURES: [&str; 2] = match cfg!(target_arch = "aarch64") {
    true => ["arm64", "amd64"],
    false => ["amd64", "arm64"],
};

#[arpanet_live::needs(clients, current-docker)]
#[test]
fn engines_of_all_kinds_use_a_registry() {
    let cluster = Cluster::start(TestLab::start_with_mixed_docker());
    cluster.pulls_digests();
    cluster.falls_back_to_the_node_with_the_image();
    cluster.pulls_the_variant_of_each_node();
    cluster.pulls_an_image_that_cannot_be_exported();
    cluster.follows_a_pull_into_another_store();
}

#[arpanet_live::needs(clients, current-docker)]
#[test]
fn containerd_stores_use_a_registry_and_report_one_identity() {
    let cluster = Cluster::start(TestLab::start_with_current_docker(3));
    cluster.pulls_digests();
    cluster.pulls_the_variant_of_each_node();
    cluster.copies_variants_with_their_identity();
}

struct Cluster {
    lab: TestLab,
    directory: TempDir,
}

impl Cluster {
    fn start(lab: TestLab) -> Self {
        let directory = shared_directory();
        let path = directory.path().display().to_string();
        std::fs::write(format!("{path}/htpasswd"), HTPASSWD).unwrap();
        let login = format!("auth: {{htpasswd: {{realm: test, path: {path}/htpasswd}}}}");
        for (address, settings, hosts) in [(PUBLIC, "", 3), (PRIVATE, &login, 3), (ISOLATED, "", 1)]
        {
            let storage = format!("storage: {{filesystem: {{rootdirectory: {path}/storage}}}}");
            let file = format!("{path}/{address}.yml");
            let config =
                format!("version: 0.1\n{storage}\nhttp: {{addr: '{address}'}}\n{settings}\n");
            std::fs::write(&file, config).unwrap();
            for host in &HOSTS[..hosts] {
                let serve =
                    format!("setsid -f docker-registry serve {file} </dev/null >/dev/null 2>&1");
                lab.shell(host, &serve);
                wait_for_success(|| lab.try_run(host, &format!("curl -s http://{address}/v2/")));
            }
        }
        lab.shell(
            "node1",
            &format!("{DOCKER} export -o {path}/files.tar $({DOCKER} create arpanet2-lab)"),
        );
        lab.create_cluster();
        let cluster = Self { lab, directory };
        for host in HOSTS {
            wait_for_eq(3, || {
                cluster.sh(host, "docker info").matches(", Docker ").count()
            });
        }
        cluster
    }

    /// Runs a script in which `docker` uses the endpoint, and `engine` the host's own socket. Both store logins outside of the host.
    #[track_caller]
    fn sh(&self, host: &str, script: &str) -> String {
        let client = format!(
            "{DOCKER} --config {}/{host}",
            self.directory.path().display()
        );
        let functions = format!(
            "engine() {{ {client} \"$@\"; }}; docker() {{ engine -H unix:///run/arpanet2/docker.sock \"$@\"; }}"
        );
        self.lab
            .shell(host, &format!("set -e; {functions}; {script}"))
    }

    /// Gives the registry an image with a variant for each architecture, which prints that architecture. Returns its digest.
    fn publish(&self, repository: &str) -> String {
        let (name, path) = (
            format!("{PUBLIC}/{repository}"),
            self.directory.path().display(),
        );
        for architecture in ARCHITECTURES {
            let changes = format!("-c 'ENV NAME={repository}' -c 'CMD echo {architecture}'");
            let (platform, variant) = (
                format!("linux/{architecture}"),
                format!("{name}:{architecture}"),
            );
            self.sh(
                "node2",
                &format!(
                    "engine import {changes} --platform {platform} {path}/files.tar {variant}; engine push {variant}; engine rmi {variant}"
                ),
            );
        }
        let create =
            format!("engine manifest create --insecure {name}:1 {name}:amd64 {name}:arm64");
        let push = format!("engine manifest push --insecure {name}:1 | tail -1");
        self.sh("node2", &format!("{create} >/dev/null; {push}"))
    }

    /// Returns the output of a container that stays, with the name `NAME-NODE`.
    #[track_caller]
    fn run(&self, entry: &str, name: &str, node: &str, arguments: &str) -> String {
        let options = format!("--name {name}-{node} --network none -l arpanet.node={node}");
        self.sh(entry, &format!("docker run {options} {arguments}"))
    }

    /// Checks that all nodes report the image's id for the containers with this prefix, and that filters find them.
    #[track_caller]
    fn check_ids(&self, prefix: &str, image: &str, count: usize) {
        let id = self.sh(
            "node1",
            &format!("docker image inspect -f {{{{.Id}}}} {image}"),
        );
        for host in HOSTS {
            let list = format!("docker ps -aq -f name=^{prefix}-");
            let ids = self.sh(host, &format!("docker inspect -f {{{{.Image}}}} $({list})"));
            assert_eq!(Vec::from_iter(ids.lines()), vec![&id; count], "{host}");
        }
        for ancestor in [image, &id] {
            let found = self.sh(
                "node2",
                &format!("docker ps -aq -f name=^{prefix}- -f ancestor={ancestor}"),
            );
            assert_eq!(found.lines().count(), count, "{ancestor}");
        }
        for container in self
            .get("node3", "containers/json?all=1")
            .as_array()
            .unwrap()
        {
            if container["Names"][0]
                .as_str()
                .unwrap()
                .starts_with(&format!("/{prefix}-"))
            {
                assert_eq!(container["ImageID"], *id);
            }
        }
    }

    fn get(&self, host: &str, path: &str) -> Value {
        let curl =
            format!("curl -gfsS --unix-socket /run/arpanet2/docker.sock http://docker/{path}");
        serde_json::from_str(&self.lab.run(host, &curl)).unwrap()
    }

    fn pulls_digests(&self) {
        let public = format!("{PUBLIC}/public:1@{}", self.publish("public"));
        self.sh("node3", &format!("engine pull {public}"));
        // Only node2 has the credentials, and only node1 creates containers.
        let private = format!("{PRIVATE}/private@{}", self.publish("private"));
        self.sh(
            "node2",
            &format!("echo Pears | docker login -u jane --password-stdin {PRIVATE}"),
        );
        self.sh("node2", &format!("docker pull {private}"));
        for (name, image) in [("public", &public), ("private", &private)] {
            for node in HOSTS {
                let output = self.run("node1", name, node, &format!("--pull never {image}"));
                assert_eq!(output, ARCHITECTURES[0]);
            }
            self.check_ids(name, image, 3);
        }
        // These are the password, and the start of the header that has it.
        let search = "grep -rlE 'Pears|eyJ1c2VybmFtZS' /var/lib/arpanet2 || true";
        assert_eq!(HOSTS.map(|host| self.sh(host, search)), ["", "", ""]);

        // The endpoint has not seen this pull, so it makes the client repeat it.
        let unseen = format!("{PRIVATE}/unseen@{}", self.publish("unseen"));
        self.sh("node2", &format!("engine pull {unseen}"));
        assert_eq!(
            self.run("node2", "unseen", "node3", &unseen),
            ARCHITECTURES[0]
        );
        self.sh(
            "node1",
            &format!("docker rm unseen-node3; docker rmi {unseen}"),
        );
        assert!(!self.sh("node1", "docker images").contains("unseen"));
    }

    fn falls_back_to_the_node_with_the_image(&self) {
        let image = format!("{ISOLATED}/isolated@{}", self.publish("isolated"));
        for _ in 0..2 {
            let inspect = format!("docker inspect -f {{{{.Node.Name}}}} $(docker create {image})");
            assert_eq!(self.sh("node1", &inspect), "node1");
        }
        let create = format!("! docker create -l arpanet.node=node2 {image} 2>&1");
        let texts = ["node2 could not pull it", "connection refused", "hint: "];
        assert_contains(&self.sh("node1", &create), &texts);
    }

    fn pulls_the_variant_of_each_node(&self) {
        let ([native, foreign], image) = (ARCHITECTURES, format!("{PUBLIC}/multi:1"));
        self.publish("multi");
        self.sh(
            "node2",
            &format!("docker pull --platform linux/{foreign} {image}"),
        );
        let emulated = format!("--pull never --platform linux/{foreign} {image}");
        for node in ["node1", "node3"] {
            assert_eq!(
                self.run("node2", "multi", node, &format!("--pull never {image}")),
                native
            );
        }
        assert_eq!(self.run("node1", "multi", "node2", &emulated), foreign);
        self.check_ids("multi", &image, 3);
        assert_eq!(self.run("node1", "emulated", "node3", &emulated), foreign);
        assert_eq!(
            self.run("node1", "native", "node3", &format!("--pull never {image}")),
            native
        );

        // The classic store keeps one image for this tag and the one above, with both digests.
        let single = format!("{PUBLIC}/multi:{foreign}");
        self.sh("node2", &format!("docker pull {single}"));
        let create = format!("! docker create -l arpanet.node=node1 {single} 2>&1");
        assert_contains(
            &self.sh("node2", &create),
            &[&format!("node1 has the architecture {native}")],
        );
    }

    /// The containerd store does not download a layer that it has with another compression, and then cannot export the image.
    fn pulls_an_image_that_cannot_be_exported(&self) {
        let image = format!("{PUBLIC}/incomplete:1");
        let build = "printf 'FROM arpanet2-lab\\nRUN echo 1 >/text' | DOCKER_BUILDKIT=0 engine build --network none -t base -";
        self.sh("node2", build);
        self.lab.arpanet2("node2", "push base node3");
        let build = format!(
            "printf 'FROM base\\nCMD cat /text' | DOCKER_BUILDKIT=0 engine build -t {image} -"
        );
        self.sh(
            "node2",
            &format!("{build}; engine push {image}; engine rmi {image}"),
        );
        self.sh("node3", &format!("docker pull {image}"));
        for node in HOSTS {
            assert_eq!(self.run("node3", "incomplete", node, &image), "1");
        }
        self.check_ids("incomplete", &image, 3);
    }

    fn follows_a_pull_into_another_store(&self) {
        let image = format!("{PUBLIC}/again:1");
        self.publish("again");
        self.run("node1", "again", "node1", &image);
        self.sh("node3", &format!("engine pull {image}"));
        let id = self.sh("node3", &format!("engine inspect -f {{{{.Id}}}} {image}"));
        wait_for_eq(id, || {
            self.sh("node2", "docker inspect -f {{.Image}} again-node1")
        });
    }

    fn copies_variants_with_their_identity(&self) {
        let image = format!("{ISOLATED}/copied:1");
        self.publish("copied");
        for architecture in ARCHITECTURES {
            self.sh(
                "node1",
                &format!("docker pull --platform linux/{architecture} {image}"),
            );
        }
        let [native, foreign] = ARCHITECTURES;
        assert_eq!(self.run("node1", "copied", "node1", &image), native);
        assert_eq!(self.run("node1", "copied", "node2", &image), native);
        let emulated = format!("--platform linux/{foreign} {image}");
        assert_eq!(self.run("node1", "copied", "node3", &emulated), foreign);
        self.check_ids("copied", &image, 3);
        let manifest = |node: &str| {
            let container = self.get("node2", &format!("containers/copied-{node}/json"));
            container["ImageManifestDescriptor"].clone()
        };
        assert_eq!(manifest("node2"), manifest("node1"));
        assert_eq!(manifest("node3")["platform"]["architecture"], foreign);

        // Compose 5 derives the label by which it recreates containers from these fields.
        let identity = |image: &Value| {
            let manifests = image["Manifests"].as_array().unwrap().iter();
            let manifests = Value::from_iter(manifests.map(|it| it["Descriptor"].clone()));
            [
                &image["Id"],
                &image["Descriptor"],
                &image["RepoDigests"],
                &manifests,
            ]
            .map(Value::clone)
        };
        let inspection = format!("images/{image}/json?manifests=1");
        let original = identity(&self.get("node1", &inspection));
        self.lab.power_off("node1");
        self.lab.restart_agent("node2");
        wait_for_eq(2, || {
            self.sh("node2", "docker info").matches(", Docker ").count()
        });
        assert_eq!(identity(&self.get("node2", &inspection)), original);
        let list = self.get("node2", "images/json?manifests=1");
        let listed = list
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["RepoTags"][0] == *image);
        assert_eq!(identity(listed.unwrap()), original);

        // A container keeps the id when the tag moves, and that id names the copy.
        self.sh("node2", &format!("docker tag arpanet2-lab {image}"));
        let id = &self.get("node2", "containers/copied-node2/json")["Image"];
        assert_eq!(*id, original[0]);
        assert_eq!(
            self.get("node2", &format!("images/{}/json", id.as_str().unwrap()))["Id"],
            *id
        );
        let id = id.as_str().unwrap();
        assert_eq!(self.run("node3", "by-id", "node2", id), native);
        let inspect = "docker inspect -f {{.Config.Image}} by-id-node2";
        assert_eq!(self.sh("node3", inspect), id);
    }
}
