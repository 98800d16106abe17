//! Watches of instances. Each service has a task that repeats its query ([`follow_service`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::discovery::{Instance, Selector};
use arpanet_core::task::spawn_boxed;
use arpanet_core::watch::Watch;
use arpanet_core::{InstanceId, Result};
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

use crate::blocking_query::is_stale;
use crate::catalog_reader::CatalogReader;
use crate::service_cache::{CachedQuery, ServiceCache, to_instances};

/// Time between the queries of a service that has no connection to block on.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Instances of one or all services. They are kept up to date until the value is dropped or the backend stops.
#[derive(Debug)]
pub(crate) struct InstanceWatch {
    selector: Selector,
    pub(crate) cache: Arc<ServiceCache>,
    _guard: DropGuard,
}

impl InstanceWatch {
    /// Returns when the cache contains the current instances.
    pub(crate) async fn start(catalog: &CatalogReader, selector: Selector) -> Result<Self> {
        let cache = Arc::new(ServiceCache::default());
        let (names, names_index) = match &selector {
            Selector::Service(name) => (vec![name.to_string()], None),
            _ => {
                let names = catalog.service_names().await?;
                cache.set_stale(CachedQuery::ServiceNames, !names.has_leader);
                (names.value, Some(names.index))
            }
        };
        let mut tasks = ServiceTasks {
            catalog: catalog.clone(),
            cache: Arc::clone(&cache),
            by_name: BTreeMap::new(),
        };
        for (name, entries) in catalog.read_all(names).await? {
            cache.update(&name, to_instances(&entries.value), entries.index);
            cache.set_stale(CachedQuery::Service(name.clone()), !entries.has_leader);
            tasks.add(name, entries.index);
        }
        let cancel = catalog.cancel.child_token();
        let _guard = cancel.clone().drop_guard();
        spawn_boxed(async move {
            if let Some(index) = names_index {
                cancel.run_until_cancelled(tasks.follow_names(index)).await;
            }
            cancel.cancelled().await;
            tasks.cache.hub.close();
        });
        Ok(Self {
            selector,
            cache,
            _guard,
        })
    }

    /// Whether the cache has all instances that a selector matches.
    pub(crate) fn covers(&self, selector: &Selector) -> bool {
        self.selector == Selector::All || self.selector == *selector
    }

    /// Returns a watch that keeps the queries running.
    pub(crate) fn subscribe(self: Arc<Self>, selector: Selector) -> Watch<InstanceId, Instance> {
        self.cache.hub.clone().watch_where(move |_, instance| {
            let _ = &self;
            selector.matches(instance)
        })
    }
}

/// The tasks that update a cache, one per service.
struct ServiceTasks {
    catalog: CatalogReader,
    cache: Arc<ServiceCache>,
    by_name: BTreeMap<String, AbortOnDropHandle<()>>,
}

impl ServiceTasks {
    /// Follows a service after this index. A second call does nothing.
    fn add(&mut self, name: String, index: u64) {
        self.by_name.entry(name.clone()).or_insert_with(|| {
            let task = follow_service(self.catalog.clone(), Arc::clone(&self.cache), name, index);
            AbortOnDropHandle::new(spawn_boxed(task))
        });
    }

    /// Starts and stops tasks when the list of services changes. Never returns.
    async fn follow_names(&mut self, index: u64) {
        let mut query = self.catalog.watch_query(index);
        loop {
            let (client, cache) = (&self.catalog.client, &self.cache);
            let names = query.next(|options| client.service_names(options)).await;
            cache.set_stale(CachedQuery::ServiceNames, is_stale(&names));
            let Some(names) = names else { continue };
            let names = BTreeSet::from_iter(names.value);
            let removed = self.by_name.extract_if(.., |name, _| !names.contains(name));
            for (name, task) in Vec::from_iter(removed) {
                // A task that still runs could add the service to the cache again.
                task.abort();
                let _ = task.await;
                cache.remove(&name);
            }
            for name in names {
                self.add(name, 0);
            }
        }
    }
}

/// Updates the cache with each change of a service after this index. Never returns.
///
/// A query blocks only if one of the watch connections is free, because Consul limits their number.
async fn follow_service(
    catalog: CatalogReader,
    cache: Arc<ServiceCache>,
    name: String,
    mut index: u64,
) {
    let mut query = catalog.watch_query(index);
    let mut connection = None;
    loop {
        connection = connection.or_else(|| catalog.watch_connections.try_acquire().ok());
        let read = |options| catalog.client.health_service(&name, options);
        let entries = match connection {
            Some(_) => query.next(read).await,
            None => catalog.poll(&name).await.ok(),
        };
        cache.set_stale(CachedQuery::Service(name.clone()), is_stale(&entries));
        if let Some(entries) = entries {
            if entries.index < index {
                cache.reset_index(&name);
            }
            index = entries.index;
            cache.update(&name, to_instances(&entries.value), index);
        }
        if connection.is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
