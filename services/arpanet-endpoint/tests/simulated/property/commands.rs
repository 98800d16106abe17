//! The commands of Docker and Compose.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_testkit::engine::{Container, filters};
use rand::seq::IndexedRandom;
use serde_json::json;

use super::{Run, service_of};
use crate::client::{Docker, Outcome, id};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Up,
    UpService,
    Recreate,
    RecreateDatabase,
    UpOnOwnEngine,
    Stop,
    RemoveStopped,
    Down,
    DownWithVolumes,
    Remove,
    RemoveExited,
    RemoveWithForce,
    PruneContainers,
    PruneVolumes,
    PruneAllVolumes,
}

impl Command {
    /// The frequent ones are repeated.
    pub(super) const RANDOM: [Self; 18] = {
        use Command::*;
        [
            Up,
            Up,
            Up,
            UpService,
            UpService,
            Recreate,
            Recreate,
            UpOnOwnEngine,
            Stop,
            RemoveStopped,
            Down,
            DownWithVolumes,
            Remove,
            RemoveExited,
            RemoveWithForce,
            PruneContainers,
            PruneVolumes,
            PruneAllVolumes,
        ]
    };
}

impl Run {
    async fn send(&mut self, docker: &Docker, command: Command) -> Outcome {
        let service = [self.project.choose(&mut self.random).unwrap().clone()];
        let name = format!("shop-{}-1", service[0].name);
        print!("{}: ", service[0].name);
        match command {
            Command::Up => docker.up(&self.project).await,
            Command::UpService | Command::UpOnOwnEngine => docker.up(&service).await,
            Command::Recreate => docker.converge(&service, true).await,
            Command::RecreateDatabase => docker.converge(&self.project[1..2], true).await,
            Command::Stop => docker.stop().await,
            Command::RemoveStopped => docker.remove_stopped().await,
            Command::Down => docker.down(&[]).await,
            Command::DownWithVolumes => docker.down(&self.project).await,
            Command::Remove => docker.remove(&name, "v=1").await,
            Command::RemoveWithForce => docker.remove(&name, "force=1&v=1").await,
            Command::RemoveExited => {
                for container in docker.list(json!({"status": ["exited"]})).await {
                    docker.remove(id(&container), "v=1").await?;
                }
                Ok(())
            }
            Command::PruneContainers => docker.send("POST /containers/prune").await.map(drop),
            Command::PruneVolumes => docker.send("POST /volumes/prune").await.map(drop),
            Command::PruneAllVolumes => docker
                .send(&format!(
                    "POST /volumes/prune?{}",
                    filters(&json!({"all": ["true"]}))
                ))
                .await
                .map(drop),
        }
    }

    pub(super) async fn command(&mut self, command: Command) {
        use Command::*;
        let entry = self.random_entry();
        let docker = if command == UpOnOwnEngine {
            self.cluster.engine(entry)
        } else {
            self.cluster.docker(entry)
        };
        let before = self.containers();
        let content = Vec::from_iter(
            self.cluster
                .hosts
                .iter()
                .map(|it| it.engine.state().content.clone()),
        );
        if [PruneContainers, PruneVolumes, PruneAllVolumes].contains(&command) {
            self.note_prune();
        }
        let outcome = self.send(&docker, command).await;
        println!("{command:?} on {entry}: {outcome:?} {}", docker.warnings());
        for removed in docker.removed.lock().iter() {
            self.removed.insert(removed.clone());
            if [
                Up,
                UpService,
                Recreate,
                RecreateDatabase,
                UpOnOwnEngine,
                Down,
                DownWithVolumes,
                RemoveWithForce,
            ]
            .contains(&command)
            {
                self.killed.insert(removed.clone());
            }
            if [
                RemoveStopped,
                DownWithVolumes,
                Remove,
                RemoveExited,
                RemoveWithForce,
            ]
            .contains(&command)
            {
                let container = before.iter().filter(|it| it.1.id == *removed);
                self.released
                    .extend(container.flat_map(|it| it.1.sources().map(str::to_owned)));
            }
        }
        self.note_command(command, (entry, &docker), &before);
        if command != UpOnOwnEngine {
            self.check_new_containers(&docker, &before, &content);
        }
        self.check(Some(command)).await;
    }

    /// No container silently gets empty data while another member has the real one.
    fn check_new_containers(
        &self,
        docker: &Docker,
        before: &[(usize, Container)],
        content: &[BTreeMap<String, BTreeSet<String>>],
    ) {
        let has_lines =
            |host: usize, source: &str| content[host].get(source).is_some_and(|it| !it.is_empty());
        for created in docker.created.lock().iter() {
            // A rollback removes containers without data.
            let mut all = self.containers().into_iter();
            let Some((host, new)) = all.find(|it| it.1.id == id(created)) else {
                continue;
            };
            let Some(source) = new.sources().next().filter(|it| *it != "shop_archive") else {
                continue;
            };
            // Only the creation of a volume or path needs a warning.
            let is_old = content[host].contains_key(source)
                || before
                    .iter()
                    .any(|it| it.0 == host && it.1.sources().any(|it| it == source));
            let has_other = match source.len() {
                64 => before.iter().any(|(host, old)| {
                    let is_kept =
                        !self.removed.contains(&old.id) || docker.removed.lock().contains(&old.id);
                    service_of(old) == service_of(&new)
                        && is_kept
                        && old.sources().any(|it| has_lines(*host, it))
                }),
                _ => self
                    .members()
                    .into_iter()
                    .any(|host| has_lines(host, source)),
            };
            assert!(
                is_old || !has_other || created["Warnings"].to_string().contains("is new"),
                "{} on {host} is empty",
                new.name
            );
        }
    }
}
