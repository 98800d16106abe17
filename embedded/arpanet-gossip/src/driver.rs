//! Runs a [`GossipEngine`] on a transport and the system's clock, and notifies callers when their operations finish.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arpanet_core::discovery::WriteResult;
use arpanet_core::task::spawn_boxed;
use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::engine::{GossipEngine, GossipEvent, OperationId, OperationResult};

/// Number of datagrams that are handled before outgoing datagrams are sent.
const MAX_RECEIVE_BATCH: usize = 64;

/// Interval at which the engine receives fresh random numbers from the system.
const RESEED_INTERVAL: Duration = Duration::from_secs(1);

/// An event for the owner of the driver.
#[derive(Debug)]
pub(crate) enum DriverEvent {
    Engine(GossipEvent),
    /// The transport is closed. No further event follows.
    TransportClosed,
}

/// Receives events in order. Must neither block nor call the driver.
pub(crate) type EventHandler = Box<dyn FnMut(DriverEvent) + Send>;

type ReceiveResult = Result<(Bytes, SocketAddr)>;
type ReceiveFuture<'a> = Pin<Box<dyn Future<Output = ReceiveResult> + Send + 'a>>;

/// A running engine. Dropping it stops the engine immediately.
pub(crate) struct EngineDriver {
    shared: Arc<SharedDriver>,
    task: Mutex<Option<JoinHandle<()>>>,
}

struct SharedDriver {
    inner: Mutex<DriverInner>,
    started_at: Instant,
    wake: Notify,
}

struct DriverInner {
    engine: GossipEngine,
    next_reseed: Duration,
    /// The callers that wait for each operation. Writes that are sent together have the same one.
    pending_operations: HashMap<OperationId, Vec<oneshot::Sender<OperationResult>>>,
    /// `None` after the driver has stopped.
    event_handler: Option<EventHandler>,
    /// Whether the task ends when all datagrams are sent.
    is_finishing: bool,
}

impl EngineDriver {
    /// Runs an engine on the current Tokio runtime. The engine must have started at time zero.
    pub(crate) fn spawn(
        transport: Arc<dyn DatagramTransport>,
        event_handler: EventHandler,
        mut engine: GossipEngine,
    ) -> Self {
        engine.collect_writes();
        let shared = Arc::new(SharedDriver {
            inner: Mutex::new(DriverInner {
                engine,
                next_reseed: RESEED_INTERVAL,
                pending_operations: HashMap::new(),
                event_handler: Some(event_handler),
                is_finishing: false,
            }),
            started_at: Instant::now(),
            wake: Notify::new(),
        });
        let task = spawn_boxed(run_driver(Arc::clone(&shared), transport));
        Self {
            shared,
            task: Mutex::new(Some(task)),
        }
    }

    /// Calls the engine.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) after the driver has stopped.
    pub(crate) fn call<R>(
        &self,
        operation: impl FnOnce(&mut GossipEngine, Duration) -> R,
    ) -> Result<R> {
        let mut inner = self.shared.inner.lock();
        if inner.event_handler.is_none() {
            return Err(stopped_error());
        }
        let result = operation(&mut inner.engine, self.shared.now());
        inner.dispatch_events();
        drop(inner);
        self.shared.wake.notify_one();
        Ok(result)
    }

    /// Like [`call`](Self::call), for a query. It does not wake the driver's task, which can be on another thread.
    pub(crate) fn read<R>(&self, query: impl FnOnce(&GossipEngine) -> R) -> Result<R> {
        let inner = self.shared.inner.lock();
        inner.event_handler.as_ref().ok_or_else(stopped_error)?;
        Ok(query(&inner.engine))
    }

    /// Starts an operation and waits for its result. Cancellation does not cancel the operation.
    ///
    /// # Errors
    /// Returns the errors of `operation` and of [`call`](Self::call).
    pub(crate) async fn run_operation(
        &self,
        operation: impl FnOnce(&mut GossipEngine, Duration) -> Result<OperationId>,
    ) -> Result<WriteResult> {
        let ended = {
            let mut inner = self.shared.inner.lock();
            if inner.event_handler.is_none() {
                return Err(stopped_error());
            }
            let now = self.shared.now();
            // The operation may generate a key.
            inner.reseed(now);
            let id = operation(&mut inner.engine, now)?;
            let (sender, receiver) = oneshot::channel();
            let pending = &mut inner.pending_operations;
            pending.retain(|_, callers| !callers.iter().all(oneshot::Sender::is_closed));
            pending.entry(id).or_default().push(sender);
            inner.dispatch_events();
            receiver
        };
        // The driver's task can run on another thread, and would send the first of several concurrent writes alone.
        // So the writes are collected until the caller's task has started all of them.
        let sending = scopeguard::guard((), |()| drop(self.call(GossipEngine::send_open_push)));
        tokio::task::yield_now().await;
        drop(sending);
        match ended.await.map_err(|_| stopped_error())? {
            OperationResult::Completed { unacknowledged } => {
                Ok(WriteResult::unacknowledged_by(unacknowledged))
            }
            OperationResult::Rejected(error) => Err(error),
        }
    }

    /// Sends all pending datagrams and stops. A second call does nothing.
    pub(crate) async fn flush_and_stop(&self, limit: Duration) {
        let _ = self.call(GossipEngine::send_open_push);
        self.shared.inner.lock().is_finishing = true;
        self.shared.wake.notify_one();
        let task = self.task.lock().take();
        if let Some(mut task) = task
            && tokio::time::timeout(limit, &mut task).await.is_err()
        {
            task.abort();
        }
        self.shared.inner.lock().close();
    }

    /// Stops immediately and releases the transport. A second call does nothing.
    pub(crate) async fn stop(&self) {
        let task = self.task.lock().take();
        self.shared.inner.lock().close();
        if let Some(task) = task {
            task.abort();
            // The task was aborted, so the result is an error.
            let _ = task.await;
        }
    }
}

impl Drop for EngineDriver {
    fn drop(&mut self) {
        if let Some(task) = self.task.get_mut().take() {
            task.abort();
        }
        self.shared.inner.lock().close();
    }
}

fn stopped_error() -> Error {
    Error::new(ErrorKind::Unavailable, "gossip has stopped")
}

impl SharedDriver {
    fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    fn handle_datagram(&self, datagram: &[u8], from: SocketAddr) {
        let mut inner = self.inner.lock();
        inner.engine.handle_datagram(self.now(), from, datagram);
        inner.dispatch_events();
    }

    /// Returns the next deadline, and whether the driver continues.
    fn run_due_timers(&self) -> (Option<Duration>, bool) {
        let mut inner = self.inner.lock();
        let now = self.now();
        if now >= inner.next_reseed {
            inner.reseed(now);
        }
        if inner
            .engine
            .next_deadline()
            .is_some_and(|deadline| deadline <= now)
        {
            inner.engine.handle_timer(now);
        }
        inner.dispatch_events();
        (inner.engine.next_deadline(), !inner.is_finishing)
    }

    fn close_transport(&self, error: &Error) {
        let mut inner = self.inner.lock();
        if let Some(event_handler) = &mut inner.event_handler {
            tracing::warn!(%error, "the transport of gossip is closed");
            event_handler(DriverEvent::TransportClosed);
        }
        inner.close();
    }
}

impl DriverInner {
    /// Forwards the engine's events.
    fn dispatch_events(&mut self) {
        while let Some(event) = self.engine.poll_event() {
            match event {
                GossipEvent::OperationFinished { id, result } => self.notify_callers(id, result),
                event => {
                    if let Some(event_handler) = &mut self.event_handler {
                        event_handler(DriverEvent::Engine(event));
                    }
                }
            }
        }
    }

    /// Sends a result to all callers that still wait for it. Only an admission can be rejected, and it has one caller.
    fn notify_callers(&mut self, id: OperationId, result: OperationResult) {
        let mut callers = self.pending_operations.remove(&id).unwrap_or_default();
        let last = callers.pop();
        if let OperationResult::Completed { unacknowledged } = &result {
            for caller in callers {
                let unacknowledged = unacknowledged.clone();
                let _ = caller.send(OperationResult::Completed { unacknowledged });
            }
        }
        let _ = last.map(|caller| caller.send(result));
    }

    /// Adds fresh random numbers of the system. Copies of a virtual machine have different ones from then on.
    fn reseed(&mut self, now: Duration) {
        let mut fresh = [0; 32];
        // If the system fails, the engine continues with its own generator.
        if SysRng.try_fill_bytes(&mut fresh).is_ok() {
            self.engine.reseed(&fresh);
        }
        self.next_reseed = now + RESEED_INTERVAL;
    }

    fn close(&mut self) {
        self.event_handler = None;
        self.pending_operations.clear();
    }
}

async fn run_driver(shared: Arc<SharedDriver>, transport: Arc<dyn DatagramTransport>) {
    let mut receiving = transport.recv();
    let mut timer = std::pin::pin!(tokio::time::sleep_until(shared.started_at));
    loop {
        let (deadline, continues) = shared.run_due_timers();
        // Each reset costs system calls.
        let deadline = deadline.map(|deadline| shared.started_at + deadline);
        if let Some(deadline) = deadline.filter(|deadline| *deadline != timer.deadline()) {
            timer.as_mut().reset(deadline);
        }
        send_all(&shared, &*transport).await;
        if !continues {
            return;
        }
        let received = tokio::select! {
            biased;
            received = &mut receiving => received,
            () = shared.wake.notified() => continue,
            () = &mut timer, if deadline.is_some() => continue,
        };
        if let Err(error) = receive_batch(&shared, &*transport, &mut receiving, received).await {
            return shared.close_transport(&error);
        }
    }
}

/// Handles a received datagram and those that are already waiting.
async fn receive_batch<'a>(
    shared: &SharedDriver,
    transport: &'a dyn DatagramTransport,
    receiving: &mut ReceiveFuture<'a>,
    first: ReceiveResult,
) -> Result<()> {
    let mut received = first;
    for _ in 0..MAX_RECEIVE_BATCH {
        let (datagram, from) = received?;
        shared.handle_datagram(&datagram, from);
        *receiving = transport.recv();
        match futures_util::poll!(&mut *receiving) {
            Poll::Ready(next) => received = next,
            Poll::Pending => return Ok(()),
        }
    }
    // The future has completed and must not be polled again.
    let (datagram, from) = received?;
    shared.handle_datagram(&datagram, from);
    *receiving = transport.recv();
    Ok(())
}

async fn send_all(shared: &SharedDriver, transport: &dyn DatagramTransport) {
    loop {
        let batch = shared.inner.lock().engine.poll_batch();
        let Some((to, datagrams)) = batch else {
            return;
        };
        let result = match &datagrams[..] {
            [datagram] => transport.send(datagram, to).await,
            _ => transport.send_batch(&datagrams, to).await,
        };
        if let Err(error) = result {
            // Gossip handles this like a lost datagram.
            tracing::trace!(%error, %to, "failed to send a datagram");
        }
    }
}
