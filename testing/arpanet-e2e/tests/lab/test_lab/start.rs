//! Starts hosts, with the engines and the settings that a test needs.

use std::path::{Path, PathBuf};

use arpanet_lab::{DockerVariant, HostSupervisorCommand, Lab, LabConfig};
use arpanet_test_support::weave_router;
use arpanet_testkit::prerequisites;

use super::priority::AgentPriority;
use super::{
    HOST_SUPERVISOR, SEED, TestLab, block_on, consul_program, weave_image_script, weave_program,
};

fn current_engine() -> DockerVariant {
    DockerVariant::new(Some(prerequisites::current_docker().unwrap()))
}

impl TestLab {
    /// Starts hosts without Docker.
    pub(crate) fn start(hosts: u8) -> Self {
        Self::create(hosts, None)
    }

    /// Starts hosts with a Docker engine each: that of `ARPANET_DOCKER` with the containerd image store, or else the installed one.
    pub(crate) fn start_with_docker(hosts: u8) -> Self {
        match prerequisites::current_docker() {
            Some(_) => Self::start_with_current_docker(hosts),
            None => Self::start_with_installed_docker(hosts),
        }
    }

    /// Starts hosts with the installed Docker engine, which is 20.10 on Debian 12.
    pub(crate) fn start_with_installed_docker(hosts: u8) -> Self {
        Self::create(hosts, Some(DockerVariant::default()))
    }

    /// Starts hosts with the Docker engine of `ARPANET_DOCKER` and the containerd image store, as new installations have it.
    pub(crate) fn start_with_current_docker(hosts: u8) -> Self {
        Self::create(hosts, Some(current_engine().with_containerd_image_store()))
    }

    /// Starts hosts with the Docker engine of `ARPANET_DOCKER` and the classic image store, as upgraded installations have it.
    pub(crate) fn start_with_classic_image_store(hosts: u8) -> Self {
        Self::create(hosts, Some(current_engine()))
    }

    /// Starts `node1` with the installed Docker engine, and `node2` and `node3` with that of `ARPANET_DOCKER`. Only `node3` has the
    /// containerd image store.
    pub(crate) fn start_with_mixed_docker() -> Self {
        Self::create_with(3, |config| {
            config
                .docker(true)
                .host_docker_variant("node2", current_engine())
                .host_docker_variant("node3", current_engine().with_containerd_image_store())
        })
    }

    /// Starts hosts that are configured for service discovery by Consul.
    pub(crate) fn start_with_consul(hosts: u8) -> Self {
        let program = consul_program();
        Self::start(hosts).configure_consul(hosts, &program)
    }

    /// Starts hosts with a Docker engine each that are configured for service discovery by Consul.
    pub(crate) fn start_with_docker_and_consul(hosts: u8) -> Self {
        let program = consul_program();
        Self::start_with_docker(hosts).configure_consul(hosts, &program)
    }

    /// Starts hosts that are configured for weave, with the real router if `ARPANET_WEAVER` is set.
    pub(crate) fn start_with_weave(hosts: u8) -> Self {
        let lab = Self::start(hosts);
        lab.configure_weave(hosts, "overlay = \"weave\"", weave_program())
    }

    /// Starts hosts that are configured for the simulated weave router.
    pub(crate) fn start_with_simulated_weave(hosts: u8) -> Self {
        let lab = Self::start(hosts);
        lab.configure_weave(hosts, "overlay = \"weave\"", None)
    }

    /// Starts hosts that are configured for the classic stack: weave, Consul and Docker.
    pub(crate) fn start_with_classic_stack(hosts: u8) -> Self {
        let consul = consul_program();
        let settings = format!("stack = \"classic\"\nconsul = \"{}\"", consul.display());
        let lab = Self::start_with_docker(hosts);
        lab.configure_weave(hosts, &settings, weave_program())
    }

    /// Starts hosts that run the weave router in a container.
    pub(crate) fn start_with_weave_image(hosts: u8) -> Self {
        let lab = Self::start_with_docker(hosts);
        let lab = lab.configure_weave(hosts, "overlay = \"weave\"", None);
        for number in 1..=hosts {
            let host = format!("node{number}");
            let program =
                weave_program().unwrap_or_else(|| lab.weave_directory(&host).join("weaver"));
            lab.shell(&host, &weave_image_script("arpanet2-lab", &program));
            lab.run(&host, "sed -i /weaver/d /etc/arpanet2/config.toml");
            lab.add_settings(&host, "weave_image = \"weaver:test\"");
        }
        lab
    }

    fn create(hosts: u8, docker: Option<DockerVariant>) -> Self {
        Self::create_with(hosts, |config| {
            let config = config.docker(docker.is_some());
            config.docker_variant(docker.unwrap_or_default())
        })
    }

    fn create_with(hosts: u8, configure: impl FnOnce(LabConfig) -> LabConfig) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let supervisor = HostSupervisorCommand::new(PathBuf::from(HOST_SUPERVISOR), [""; 0]);
        let config = configure(LabConfig::new(directory.path().join("lab"), supervisor));
        let hosts = block_on(|| Lab::up(config, hosts)).unwrap();
        Self {
            _priority: AgentPriority::raise(hosts.clone()),
            hosts,
            directory,
        }
    }

    fn configure_consul(self, hosts: u8, program: &Path) -> Self {
        let program = program.display();
        for host in 1..=hosts {
            let settings = format!("discovery = \"consul\"\nconsul = \"{program}\"");
            self.add_settings(&format!("node{host}"), &settings);
        }
        self
    }

    fn configure_weave(self, hosts: u8, settings: &str, program: Option<PathBuf>) -> Self {
        for host in 1..=hosts {
            let host = format!("node{host}");
            let directory = self.weave_directory(&host);
            std::fs::create_dir(&directory).unwrap();
            let simulated = weave_router::install(&directory);
            let program = program.clone().unwrap_or(simulated);
            let program = program.display();
            self.add_settings(&host, &format!("{settings}\nweaver = \"{program}\""));
            // The first query creates the kernel's tables. Tests would otherwise find them after a reset.
            self.try_run(&host, "iptables -S");
            self.try_run(&host, "iptables -t nat -S");
            self.try_run(&host, "iptables -t mangle -S");
        }
        self
    }

    /// Returns the directory whose files control the simulated weave router of a host.
    pub(crate) fn weave_directory(&self, host: &str) -> PathBuf {
        self.directory.path().join(format!("weave-{host}"))
    }

    /// Adds lines to the configuration file of a host.
    pub(crate) fn add_settings(&self, host: &str, lines: &str) {
        let script = format!(
            "mkdir -p /etc/arpanet2 && printf '%s\n' '{lines}' >> /etc/arpanet2/config.toml"
        );
        self.shell(host, &script);
    }

    /// Creates the cluster: `node1` is the boot node 0.1, `node2` the server 0.2, and `node3` the client 0.14. Further hosts stay outside.
    #[track_caller]
    pub(crate) fn create_cluster(&self) {
        let joins = [("node2", "server 0.2"), ("node3", "client 0.14")];
        self.arpanet2("node1", "boot 0.1 Apples");
        let hosts = self.hosts.status().unwrap().len();
        for (host, role) in joins.iter().take(hosts - 1) {
            self.arpanet2(host, &format!("{role} Apples 0.1 {SEED}"));
        }
    }
}
