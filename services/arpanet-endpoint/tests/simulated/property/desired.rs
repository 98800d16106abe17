//! Changes two services of `apply` between losses of containers, power cuts, partitions and restored backups of a node.
//!
//! Whenever all nodes are connected again, exactly the requested replicas exist, and the database has all its rows on one host.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use arpanet_core::deployment::RollbackRequest;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::deployments::{database, version_of, web};

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn read_files(directory: &Path) -> Files {
    let paths = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| match path.is_dir() {
        true => read_files(&path),
        false => Files::from_iter(std::fs::read(&path).map(|content| (path, content))),
    });
    files.collect()
}

struct Run {
    cluster: SimulatedCluster,
    random: StdRng,
    /// The host that is off or cut off.
    absent: Option<usize>,
    backup: Option<(usize, Files)>,
    /// The versions of `shop/web`, with the current one first.
    history: Vec<String>,
    /// Whether each replica of `shop/web` should run, by its name.
    replicas: BTreeMap<String, bool>,
    rows: Vec<String>,
}

impl Run {
    fn entry(&mut self) -> usize {
        *Vec::from_iter((0..3).filter(|host| Some(*host) != self.absent))
            .choose(&mut self.random)
            .unwrap()
    }

    fn replica(&mut self) -> Option<String> {
        Vec::from_iter(self.replicas.keys().cloned())
            .choose(&mut self.random)
            .cloned()
    }

    async fn deploy(&mut self, version: String) {
        let (entry, count) = (self.entry(), self.random.random_range(1..4));
        let (version, result) = match self.history.get(1).filter(|_| self.random.random_bool(0.4)) {
            Some(previous) => (
                previous.clone(),
                self.cluster
                    .roll_back(entry, "shop/web", RollbackRequest::previous())
                    .await,
            ),
            None => (
                version.clone(),
                self.cluster
                    .apply(entry, &web("healthy", &version).replicas(count))
                    .await,
            ),
        };
        println!("deploy {version} on {entry}");
        self.replicas = result
            .unwrap()
            .deployment
            .replicas
            .into_iter()
            .map(|replica| (replica.name, true))
            .collect();
        self.history.retain(|earlier| *earlier != version);
        self.history.insert(0, version);
    }

    async fn step(&mut self, number: usize) {
        let (entry, replica) = (self.entry(), self.replica());
        let (docker, kind) = (self.cluster.docker(entry), self.random.random_range(0..14));
        println!(
            "step {kind} on {entry} with {replica:?}, while {:?} is absent",
            self.absent
        );
        match (kind, replica) {
            (0, _) => {
                self.cluster
                    .api(entry)
                    .remove("shop/web", false)
                    .await
                    .unwrap();
                self.replicas.clear();
            }
            (1, Some(name)) => {
                docker
                    .send(&format!("DELETE /containers/{name}?force=1"))
                    .await
                    .unwrap();
                self.replicas.remove(&name);
            }
            (2, Some(name)) => {
                // A replica that is missing has no container to stop.
                wait(40).await;
                docker.act("stop", &name).await.unwrap();
                self.replicas.insert(name, false);
            }
            (3 | 4, Some(name))
                if self.replicas[&name] && self.cluster.hosts_of(&name) == [entry] =>
            {
                self.cluster.destroy(&name).await
            }
            (5, _) if self.absent.is_none() => {
                self.cluster.power_off(*self.absent.insert(entry)).await
            }
            (6, _) if self.absent.is_none() => self.cluster.cut(*self.absent.insert(entry)).await,
            (7, _) => {
                self.backup = Some((
                    entry,
                    read_files(self.cluster.hosts[entry].state_dir.path()),
                ))
            }
            (8 | 9, _) => self.check().await,
            (10, _) if self.absent.is_none() => drop(
                self.cluster
                    .apply(entry, &database(&number.to_string()))
                    .await
                    .unwrap(),
            ),
            (11, _) if self.absent.is_none() => self.restore().await,
            _ => self.deploy(number.to_string()).await,
        }
        if self.replicas.is_empty() {
            self.history.clear();
        }
    }

    /// Gives a node its earlier files, while its engine keeps the current containers.
    async fn restore(&mut self) {
        let Some((host, files)) = self.backup.take() else {
            return;
        };
        println!("restore {host}");
        self.cluster.stop_endpoint(host).await;
        read_files(self.cluster.hosts[host].state_dir.path())
            .keys()
            .for_each(|path| std::fs::remove_file(path).unwrap());
        files
            .iter()
            .for_each(|(path, content)| std::fs::write(path, content).unwrap());
        self.cluster.start_endpoint(host).await;
        wait(15).await;
    }

    async fn check(&mut self) {
        match self.absent.take() {
            Some(host) if self.cluster.hosts[host].node.is_none() => {
                self.cluster.power_on(host).await
            }
            Some(_) => self.cluster.heal().await,
            None => {}
        }
        wait(60).await;
        let containers =
            Vec::from_iter(self.cluster.hosts.iter().flat_map(|host| host.containers()));
        let web = containers.iter().filter(|own| own.name != "shop-db-1");
        let mut actual =
            Vec::from_iter(web.map(|own| (&own.name, version_of(own), own.is_running())));
        actual.sort();
        let expected = self
            .replicas
            .iter()
            .map(|(name, should_run)| (name, &*self.history[0], *should_run));
        assert_eq!(actual, Vec::from_iter(expected));
        let [host] = self.cluster.hosts_of("shop-db-1")[..] else {
            panic!("the database does not exist once: {containers:#?}");
        };
        self.rows.push(format!("{:03}", self.rows.len()));
        assert_eq!(
            self.cluster
                .append(host, "shop-db-1", self.rows.last().unwrap()),
            self.rows.join(" ")
        );
        assert_eq!(
            self.cluster.status(self.random.random_range(0..3)).await,
            ""
        );
    }
}

#[test]
fn nothing_that_was_removed_returns_and_nothing_that_was_lost_stays_away() {
    simulate_each_seed(8, "property::desired", |seed| async move {
        let mut run = Run {
            cluster: SimulatedCluster::with_images().await,
            random: StdRng::seed_from_u64(seed),
            absent: None,
            backup: None,
            history: Vec::new(),
            replicas: BTreeMap::new(),
            rows: Vec::new(),
        };
        run.cluster.apply(0, &database("first")).await.unwrap();
        for number in 0..25 {
            run.step(number).await;
        }
        run.check().await;
        run.restore().await;
        run.check().await;
    });
}
