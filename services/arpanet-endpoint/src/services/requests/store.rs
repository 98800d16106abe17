//! The requests that the proxy on this node has served: their files, their counts and their limits. All methods block.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use arpanet_core::deployment::HttpRequest;
use itertools::Itertools;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::counts::{HOUR, History, RequestCounts};
use super::files::{Files, Loss, PART_BYTES};
use super::{Endings, nanoseconds, seconds};
use crate::services::logs::store::{budget, largest};
use crate::transport::EndpointConfig;

const DIRECTORY: &str = "requests";
/// The directory of a service has its name, with percent-encoding for these characters.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// The requests of one service.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) files: Files,
    pub(super) history: History,
    /// The requests since the start of the agent.
    pub(super) total: RequestCounts,
    /// The time of the first counted request, in nanoseconds since 1970.
    counted_since: Option<u64>,
}

impl Service {
    /// Counts the last hour again, so that a restart changes no chart and ends no problem.
    fn open(directory: PathBuf, now: u64) -> Self {
        let (files, mut history) = (Files::open(directory), History::default());
        let mut recent = Vec::from_iter(&files.parts);
        recent.retain(|part| seconds(part.last) + HOUR > now);
        for part in &recent {
            // A search reports a damaged part.
            let _ = part.read(0, |batch| {
                batch.iter().for_each(|request| history.count(request, now));
                true
            });
        }
        Self {
            counted_since: recent.first().map(|part| part.start),
            total: RequestCounts::default(),
            files,
            history,
        }
    }

    /// An agent that ends after it has stored a batch leaves that in the proxy, too.
    fn drop_stored(&self, requests: &mut Vec<HttpRequest>) {
        let (first, mut stored) = (requests[0].time, HashSet::new());
        let parts = self.files.parts.iter();
        for part in parts.filter(|part| part.is_inherited && part.last >= first) {
            let _ = part.read(0, |batch| {
                let times = batch.iter().map(|request| request.time);
                stored.extend(times.filter(|time| *time >= first));
                true
            });
        }
        requests.retain(|request| !stored.contains(&request.time));
    }
}

#[derive(Debug)]
pub(super) struct Store {
    directory: PathBuf,
    max_bytes: u64,
    max_age: Duration,
    pub(super) services: BTreeMap<String, Service>,
    /// The bytes that were written since the last check of the limit.
    unchecked_bytes: u64,
    is_failing: bool,
}

impl Store {
    pub(super) fn open(config: &EndpointConfig) -> Self {
        let (directory, now) = (config.state_dir.join(DIRECTORY), seconds(SystemTime::now()));
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let services = entries.map(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            let name = percent_decode_str(&name).decode_utf8_lossy().into_owned();
            (name, Service::open(entry.path(), now))
        });
        Self {
            services: services.collect(),
            directory,
            max_bytes: config.kept_logs_bytes / 4,
            max_age: config.kept_logs_time,
            unchecked_bytes: 0,
            is_failing: false,
        }
    }

    pub(super) const fn keeps_requests(&self) -> bool {
        self.max_bytes > 0 && !self.max_age.is_zero()
    }

    /// Returns a service, which it adds if necessary.
    pub(super) fn service(&mut self, name: String) -> &mut Service {
        self.services.entry(name).or_insert_with_key(|name| {
            let name = utf8_percent_encode(name, ENCODED).to_string();
            Service::open(self.directory.join(name), seconds(SystemTime::now()))
        })
    }

    /// Counts and keeps requests.
    pub(super) fn add(&mut self, requests: Vec<HttpRequest>, endings: &Endings) {
        let now = seconds(SystemTime::now());
        let by_service =
            (requests.into_iter()).into_group_map_by(|request| request.service.clone());
        for (name, mut requests) in by_service {
            requests.sort_by_key(|request| request.time);
            let has_ended =
                |request: &HttpRequest| endings.covers(&name, nanoseconds(request.time));
            requests.drain(..requests.partition_point(has_ended));
            let Some([first, last]) = requests
                .first()
                .zip(requests.last())
                .map(|(first, last)| [first.time, last.time])
            else {
                continue;
            };
            let keeps_requests = self.keeps_requests();
            let service = self.service(name);
            service.drop_stored(&mut requests);
            service.counted_since.get_or_insert(nanoseconds(first));
            for request in &requests {
                service.history.count(request, now);
                service.total.count(request);
            }
            if keeps_requests {
                let result = service.files.append(&requests);
                if result.is_err() {
                    service.files.note_loss(Loss::Disk, last);
                }
                self.note_write(result);
            }
        }
        if self.unchecked_bytes >= PART_BYTES.min(self.max_bytes / 16) {
            self.shrink();
        }
    }

    fn note_write(&mut self, result: io::Result<u64>) {
        if let Some(error) = result.as_ref().err().filter(|_| !self.is_failing) {
            tracing::warn!(%error, "could not keep the requests of the proxy");
        }
        self.is_failing = result.is_err();
        self.unchecked_bytes += result.unwrap_or(PART_BYTES);
    }

    /// Deletes what has expired, and what has ended with a service or a project.
    pub(super) fn purge(&mut self, endings: &Endings) {
        let now = SystemTime::now();
        let oldest = now.checked_sub(self.max_age);
        self.services.retain(|name, service| {
            let has_ended = |time| endings.covers(name, time);
            (service.files).delete(|start, last| Some(last) <= oldest || has_ended(start));
            if service
                .counted_since
                .take_if(|time| has_ended(*time))
                .is_some()
            {
                (service.history, service.total) = Default::default();
            }
            service.history.expire(seconds(now));
            !service.history.is_empty() || !service.files.is_empty()
        });
    }

    /// Deletes the requests of all other projects.
    pub(super) fn retain_projects(&mut self, projects: &BTreeSet<String>) {
        self.services.retain(|name, service| {
            let project = name.split_once('/').map(|(project, _)| project);
            let is_kept = project.is_none_or(|project| projects.contains(project));
            if !is_kept {
                service.files.delete(|_, _| true);
            }
            is_kept
        });
    }

    /// Deletes the oldest parts of the largest service in the largest project, until all fit.
    pub(super) fn shrink(&mut self) {
        self.unchecked_bytes = 0;
        let mut all = Vec::from_iter(self.services.iter_mut().map(|(name, service)| {
            let project = name.split_inclusive('/').next().unwrap_or_default();
            (project, &mut service.files)
        }));
        let mut used = all.iter().map(|(_, files)| files.bytes()).sum();
        let limit = budget(&self.directory, self.max_bytes, used);
        while used > limit {
            let project = largest(all.iter().map(|(project, files)| (*project, files.bytes())));
            let of_project = all.iter_mut().filter(|(name, _)| Some(*name) == project);
            let Some((_, files)) = of_project.max_by_key(|(_, files)| files.bytes()) else {
                return;
            };
            used -= files.bytes();
            let last = files.delete_first();
            files.note_loss(Loss::Limit, last);
            used += files.bytes();
        }
    }
}
