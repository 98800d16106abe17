//! The states of an engine between healthy and off.

use std::time::Duration;

use hyper::Method;
use tokio::time::sleep;

use super::{EngineState, FakeEngine};

/// What is wrong with an engine. Its containers keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ailment {
    /// It accepts connections, and handles their requests only after its recovery.
    Frozen,
    /// The same for the requests that need containerd.
    RuntimeHung,
    /// It handles each request after this time, except for pings.
    Slow(Duration),
    /// As Docker, it creates, starts, renames and updates no container, and loads and tags no image.
    /// It stops and removes containers, but lists a stopped one as running.
    DiskFull,
    /// Its host reports a full disk, and it creates containers with the last space, but it starts none.
    DiskNearlyFull,
    /// It creates no container, although its disk has room, and cannot measure the size of one.
    BrokenStorage,
}

impl FakeEngine {
    /// Returns when the engine handles a request.
    pub(super) async fn delay(&self, method: &Method, path: &str) {
        let needs_runtime = match path.rsplit('/').next() {
            Some("version" | "info" | "start" | "stop" | "kill" | "restart") => true,
            _ => method == Method::DELETE,
        };
        let mut changes = self.state().ailment.subscribe();
        let works = |ailment: &Option<Ailment>| match ailment {
            Some(Ailment::Frozen) => false,
            Some(Ailment::RuntimeHung) => !needs_runtime,
            _ => true,
        };
        let ailment = *changes.wait_for(works).await.unwrap();
        let creation_delay = self.state().creation_delay;
        if path.ends_with("/containers/create") && !creation_delay.is_zero() {
            sleep(creation_delay).await;
        }
        if let Some(Ailment::Slow(time)) = ailment.filter(|_| !path.ends_with("/_ping")) {
            sleep(time).await;
        }
    }
}

impl EngineState {
    /// Sets the ailment of the engine, or lets it recover.
    pub fn set_ailment(&mut self, ailment: Option<Ailment>) {
        self.ailment.send_replace(ailment);
    }

    /// Whether a request with this path fails for lack of space.
    pub(super) fn lacks_space_for(&self, path: &str) -> bool {
        let (object, action) = path.rsplit_once('/').unwrap_or_default();
        match (self.ailment(), action) {
            (Some(Ailment::DiskFull), "create") => object == "/containers",
            (Some(Ailment::DiskFull), "rename" | "update" | "load" | "tag") => true,
            (Some(Ailment::DiskFull | Ailment::DiskNearlyFull), "start") => {
                let container = self.find(object.trim_start_matches("/containers/"));
                container.is_some_and(|own| !own.is_running())
            }
            _ => false,
        }
    }

    /// Returns the ailment of the engine.
    #[must_use]
    pub fn ailment(&self) -> Option<Ailment> {
        *self.ailment.borrow()
    }

    /// Kills the engine of a host that stays on. Its containers run until [`power_on`](Self::power_on) stops them.
    pub fn crash(&mut self) {
        self.power.cancel();
        (self.events, self.subscribers) = (Vec::new(), Vec::new());
    }

    /// Stops the engine of a host that stays on. With `live_restore`, its containers keep running. [`power_on`](Self::power_on) starts it again.
    pub fn stop(&mut self, live_restore: bool) {
        self.crash();
        self.has_live_restore = live_restore;
        let running = self.containers.values_mut().filter(|it| it.is_running());
        running.filter(|_| !live_restore).for_each(|it| it.end(143));
        if let Some(observer) = &mut self.observer {
            observer(&self.containers);
        }
    }
}
