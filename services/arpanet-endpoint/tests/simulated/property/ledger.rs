//! The application: it appends rows to a table in its data, and expects each acknowledged row behind each way to the service.
//!
//! A ledger begins anew only after a step that would lose the data on one engine, too, or by which the operator has given it up.

use std::path::PathBuf;

use arpanet_core::ContainerName;
use arpanet_testkit::engine::Container;

use super::commands::Command;
use super::{Run, service_of};
use crate::client::{Docker, id};

/// The acknowledged writes of a service.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    service: &'static str,
    rows: Vec<String>,
    /// Numbers the rows.
    count: usize,
    /// The host that has taken the last row.
    host: Option<usize>,
    /// Whether a move can have stopped its container, so that it must run again.
    can_be_moving: bool,
    /// Whether both sides of a partition can have created its data. One of them loses its clients.
    is_contested: bool,
}

impl Ledger {
    pub(super) fn new(service: &'static str) -> Self {
        Self {
            service,
            ..Self::default()
        }
    }

    fn give_up(&mut self, cause: &str) {
        if !self.rows.is_empty() {
            println!("the rows of {} are given up: {cause}", self.service);
        }
        (self.rows, self.host, self.can_be_moving) = (Vec::new(), None, false);
    }
}

impl Run {
    /// Like RabbitMQ, the queue names its directory by its host name.
    fn table(&self, host: usize, container: &Container) -> PathBuf {
        let path = match service_of(container) {
            "queue" => format!(
                "/data/{}/table",
                container.body["Hostname"].as_str().unwrap()
            ),
            _ => "/data/table".to_owned(),
        };
        let state = self.cluster.hosts[host].engine.state();
        state.mounted_file(container, &path).unwrap()
    }

    pub(super) fn read_table(&self, host: usize, container: &Container) -> String {
        std::fs::read_to_string(self.table(host, container)).unwrap_or_default()
    }

    /// Returns the running containers that a client on a host reaches, each with the way to it.
    async fn ways(&self, client: usize, service: &str) -> Vec<(&'static str, usize, Container)> {
        let (node, mut ways) = (self.cluster.node(client), Vec::new());
        let by_name = self.cluster.resolve(client, service).await;
        let redirects = self.cluster.world.overlay(node.local_node()).redirects();
        for (host, container) in self.containers_of(service) {
            let is_reachable = host == client || ![Some(host), Some(client)].contains(&self.cut);
            if container.state != "running" || !is_reachable {
                continue;
            }
            let (address, name): (_, ContainerName) = (
                self.cluster.hosts[host].address,
                container.name.parse().unwrap(),
            );
            let is_listed = |ports: Vec<arpanet_core::ingress::IngressStatus>| {
                let mut instances = ports.into_iter().flat_map(|port| port.instances);
                instances.any(|it| it.node == address && it.container == name)
            };
            let claims = node.plumbing().claims_of(address, &name);
            let is_target = redirects
                .values()
                .any(|to| claims.iter().any(|it| it.addr == *to));
            for (way, leads_there) in [
                ("name", by_name.contains(&host)),
                (
                    "address",
                    self.cluster
                        .accepts_connections(host, &container.name)
                        .await,
                ),
                ("redirect", is_target),
                ("ingress", is_listed(node.ingress())),
                ("published port", is_listed(node.published_ports())),
            ] {
                ways.extend(leads_there.then(|| (way, host, container.clone())));
            }
        }
        ways
    }

    /// Reads each table by all ways, and then adds a row by the name of its service.
    pub(super) async fn use_services(&mut self) {
        for index in 0..self.ledgers.len() {
            self.ledgers[index].is_contested &= !self.is_connected();
            let ledger = &self.ledgers[index];
            let (mut writable, service) = (None, ledger.service);
            for client in self
                .entry_nodes()
                .into_iter()
                .filter(|_| !ledger.is_contested)
            {
                for (way, host, container) in self.ways(client, service).await {
                    let table = self.read_table(host, &container);
                    let missing = ledger
                        .rows
                        .iter()
                        .find(|row| !table.lines().any(|it| it == *row));
                    assert_eq!(
                        missing, None,
                        "a client on {client} reaches {service} on {host} by its {way}"
                    );
                    if way == "name" && Some(client) != self.cut {
                        writable = Some((client, host, table, container));
                    }
                }
            }
            let Some((client, host, table, container)) = writable else {
                continue;
            };
            let (file, is_moving) = (
                self.table(host, &container),
                self.is_moving(client, service),
            );
            let ledger = &mut self.ledgers[index];
            ledger.count += 1;
            let row = format!("row {}", ledger.count);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, format!("{table}{row}\n")).unwrap();
            ledger.rows.push(row);
            ledger.host = Some(host);
            ledger.can_be_moving &= is_moving || self.cut.is_some();
        }
    }

    fn is_moving(&self, host: usize, service: &str) -> bool {
        let applications = self.cluster.node(host).applications();
        let mut services = applications.services.iter();
        services.any(|it| it.short_name() == service && it.deploy.is_some())
    }

    /// Whether the container that has taken the last row still runs, or would after a reboot of its host.
    fn is_serving(&self, ledger: &Ledger) -> bool {
        let is_off = |host: usize| self.cluster.hosts[host].node.is_none();
        let mut containers = self.containers_of(ledger.service).into_iter();
        containers.any(|(host, it)| {
            Some(host) == ledger.host && (it.is_running() || (is_off(host) && it.is_expected))
        })
    }

    /// Returns the hosts with a container, the volume or the path of a service.
    fn hosts_with(&self, service: &str) -> Vec<usize> {
        let has_data = |host: &usize| {
            let host = &self.cluster.hosts[*host];
            let has_container = host.containers().iter().any(|it| service_of(it) == service);
            let state = host.engine.state();
            has_container
                || state.volumes.contains_key(&format!("shop_{service}"))
                || state.content.contains_key(&format!("/srv/{service}"))
        };
        (0..3).filter(has_data).collect()
    }

    fn give_up_if(&mut self, cause: &str, applies: impl Fn(&Self, &Ledger) -> bool) {
        for index in 0..self.ledgers.len() {
            if applies(self, &self.ledgers[index]) {
                self.ledgers[index].give_up(cause);
            }
        }
    }

    pub(super) fn note_move(&mut self) {
        for index in 0..self.ledgers.len() {
            let ledger = &self.ledgers[index];
            let can_move = ledger.service != "files" && self.is_serving(ledger);
            self.ledgers[index].can_be_moving |= can_move;
        }
    }

    /// All moves have ended, so their containers run.
    pub(super) fn check_moved_services(&self) {
        for ledger in self.ledgers.iter().filter(|it| it.can_be_moving) {
            let containers = self.containers_of(ledger.service);
            assert!(
                containers.iter().any(|it| it.1.is_running()),
                "{ledger:?}: {containers:#?}"
            );
        }
    }

    /// On one engine, a prune also deletes a stopped container, and then its volumes.
    pub(super) fn note_prune(&mut self) {
        self.give_up_if("a prune while it is stopped", |run, ledger| {
            !(ledger.can_be_moving || run.is_serving(ledger))
        });
    }

    pub(super) fn note_forget(&mut self, host: usize) {
        self.give_up_if("forget", |run, ledger| {
            run.hosts_with(ledger.service).contains(&host)
        });
    }

    /// Without an established container, that of the returning host serves.
    pub(super) fn note_rejoin(&mut self) {
        self.give_up_if("a rejoin without a container", |run, ledger| {
            run.containers_of(ledger.service)
                .iter()
                .all(|it| Some(it.0) != ledger.host)
                && !ledger.can_be_moving
        });
    }

    pub(super) fn note_choice_among_duplicates(&mut self) {
        self.give_up_if("the removal of a duplicate", |run, ledger| {
            run.hosts_with(ledger.service).len() > 1
        });
    }

    /// `before` has the containers from before the command.
    pub(super) fn note_command(
        &mut self,
        command: Command,
        (entry, docker): (usize, &Docker),
        before: &[(usize, Container)],
    ) {
        use Command::*;
        if [PruneContainers, PruneVolumes, PruneAllVolumes].contains(&command) {
            return;
        }
        let (removed, created) = (docker.removed.lock().clone(), docker.created.lock().clone());
        for index in 0..self.ledgers.len() {
            let service = self.ledgers[index].service;
            let mut earlier = before.iter().filter(|it| service_of(&it.1) == service);
            let has_removed = earlier.clone().any(|it| removed.contains(&it.1.id));
            let has_created = (self.containers_of(service).iter())
                .any(|it| created.iter().any(|new| id(new) == it.1.id));
            let had_container = earlier.any(|it| {
                Some(it.0) == self.ledgers[index].host && !self.removed.contains(&it.1.id)
            });
            let (has_copies, is_moving) = (
                self.hosts_with(service).len() > 1,
                self.is_moving(entry, service),
            );
            let is_contested = has_created
                && !self.is_connected()
                && (command == UpOnOwnEngine || docker.warnings().contains("is new"));
            let ledger = &mut self.ledgers[index];
            ledger.can_be_moving &= is_moving;
            ledger.is_contested |= is_contested;
            if command == DownWithVolumes || is_contested {
                ledger.give_up("down --volumes, or new data in a partition");
            } else if service == "queue"
                && (has_removed || (has_created && command != UpOnOwnEngine))
            {
                ledger.give_up("another host name");
            } else if has_copies && (has_removed || (has_created && !had_container)) {
                ledger.give_up("a choice among copies");
            }
        }
    }
}
