//! Runs the order of one host name, and stores its result.
//!
//! An exact name tries HTTP-01 first, and DNS-01 if the issuer cannot validate that. So neither a site in a private network
//! nor a name outside of the provider's zones needs a setting. A wildcard needs DNS-01.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::Result;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};

use crate::acme::{AccountKey, Issuer};
use crate::certificate::Certificate;
use crate::context::{Context, View};
use crate::lego;
use crate::reachability::{Reachability, dead_node_hint};
use crate::schedule::{Attempts, Failure, Queue, Stage};
use crate::state::{ADVICE, ATTEMPTS, ISSUED, State, now};
use crate::wildcards::{is_wildcard, name_to_order};

const CONCURRENT_ORDERS: usize = 8;
const CONCURRENT_DNS_ORDERS: usize = 4;
/// The pause between two lookups of a name whose order has failed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a new certificate that is already due for renewal.
const FLOOD_PAUSE: Duration = Duration::from_secs(60 * 60);
/// Each request for advice keeps its slot for this time. It also reads the directory, which Let's Encrypt serves 40 times a second.
const MIN_ADVICE_TIME: Duration = Duration::from_millis(250);
/// The least time between the starts of two orders. Each requests a nonce, which Let's Encrypt serves 20 times a second.
const ORDER_INTERVAL: Duration = Duration::from_millis(60);

/// What the tasks of all host names share.
#[derive(Debug)]
pub(crate) struct Orders {
    context: Arc<Context>,
    slots: Semaphore,
    starts: Mutex<Interval>,
    /// A domain and its wildcard have the same TXT record, so the hash of the domain selects the slot.
    dns_slots: [Mutex<()>; CONCURRENT_DNS_ORDERS],
    reachability: Reachability,
}

/// Whether a URL needs an order for this name. That can end while the order waits for its slot.
fn is_wanted(view: &View, name: &str) -> bool {
    let (hosts, now) = (BTreeSet::from_iter(view.secure_hosts()), now());
    let is_for = |host: &&str| name_to_order(&view.state, &hosts, host, now) == name;
    let is_needed = if is_wildcard(name) {
        view.state.dns.provider.is_some() && hosts.iter().any(is_for)
    } else {
        hosts.get(name).is_some_and(is_for)
    };
    is_needed && view.state.needs_order(name, now)
}

/// Returns the retries that delay those of a name. A renewal does not count against the limit of the account.
fn queue(state: &State, host: &str) -> Queue {
    if state
        .issued
        .get(host)
        .is_some_and(|it| now() <= it.not_after)
    {
        return Queue::default();
    }
    let others = state.attempts.iter().filter(|(name, _)| *name != host);
    let orders = 1 + u64::from(state.dns.provider.is_some());
    Queue::new(others.map(|(_, attempts)| attempts), orders)
}

impl Orders {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        let mut starts = interval(ORDER_INTERVAL);
        starts.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            context,
            slots: Semaphore::new(CONCURRENT_ORDERS),
            starts: Mutex::new(starts),
            dns_slots: Default::default(),
            reachability: Reachability::new(),
        }
    }

    /// Orders a certificate if that is due.
    pub(crate) async fn order(&self, issuer: &Issuer, key: &AccountKey, host: &str) -> Result<()> {
        let (context, node) = (&self.context, self.context.cluster.local_node());
        let addresses = if is_wildcard(host) {
            None
        } else {
            self.reachability.look_up(host).await
        };
        let attempts_in = |state: &State| state.attempts.get(host).cloned().unwrap_or_default();
        if !attempts_in(&context.state()).is_due(addresses.as_ref(), now()) {
            sleep(LOOKUP_INTERVAL).await;
            return Ok(());
        }
        let slot = self.slots.acquire().await;
        if !is_wildcard(host) {
            self.reachability
                .wait_for_ports(&context.cluster, key)
                .await;
        }
        // This node can have missed the order of another one.
        context.secrets.sync().await;
        let Some(view) = context.view() else {
            return Ok(());
        };
        let (state, mut attempts) = (&view.state, attempts_in(&view.state));
        if !issuer.has(&state.settings, key)
            || !is_wanted(&view, host)
            || !attempts.is_turn_of(node, &view.live_nodes, now())
            || !attempts.is_due(addresses.as_ref(), now())
        {
            return Ok(());
        }
        let (attempts_key, addresses) =
            (format!("{ATTEMPTS}{host}"), addresses.unwrap_or_default());
        attempts.begin(node, addresses.clone(), now());
        // A certificate must be renewed also while all disks are full.
        let stored = context.secrets.put(&attempts_key, &attempts).await;
        let mut result = None;
        if !is_wildcard(host) {
            self.starts.lock().await.tick().await;
            result = Some(issuer.order(host, state.issued.get(host)).await);
        }
        drop(slot);
        if let Some(Err(failure)) = &mut result
            && failure.stage == Stage::Validation
            && let Some(hint) = dead_node_hint(&context.cluster, &addresses).await
        {
            failure.error.hint = hint;
        }
        let result = match result {
            None => self.order_by_dns(state, key, host, &mut attempts).await,
            Some(Err(first))
                if first.stage == Stage::Validation && state.dns.provider.is_some() =>
            {
                match self.order_by_dns(state, key, host, &mut attempts).await {
                    Some(Ok(certificate)) => Some(Ok(certificate)),
                    Some(Err(second)) => Some(Err(attempts.combine(first, &second, now()))),
                    None => Some(Err(first)),
                }
            }
            result => result,
        };
        let latest = context.state();
        match result {
            Some(Ok(certificate)) => stored.and(self.store(host, &certificate).await),
            // After a change of the settings, the failure would delay the first order with the new ones.
            Some(Err(failure)) if issuer.has(&latest.settings, key) && latest.dns == state.dns => {
                let error = &failure.error.message;
                tracing::warn!(host, error, "could not get a certificate");
                attempts.fail(failure, &queue(&latest, host), now());
                context.secrets.put(&attempts_key, &attempts).await
            }
            _ => context.secrets.delete(&attempts_key).await,
        }
    }

    /// Returns `None` if the order is no longer needed, or its provider has changed, when its turn comes.
    async fn order_by_dns(
        &self,
        state: &State,
        key: &AccountKey,
        host: &str,
        attempts: &mut Attempts,
    ) -> Option<Result<Certificate, Failure>> {
        let (context, mut hasher) = (&self.context, DefaultHasher::new());
        attempts.begin_dns_challenge(context.cluster.local_node(), now());
        let _ = (context.secrets.put(&format!("{ATTEMPTS}{host}"), attempts)).await;
        host.trim_start_matches("*.").hash(&mut hasher);
        let slot = &self.dns_slots[hasher.finish() as usize % CONCURRENT_DNS_ORDERS];
        let _slot = slot.lock().await;
        if (context.view())
            .is_some_and(|view| view.state.dns != state.dns || !is_wanted(&view, host))
        {
            return None;
        }
        Some(lego::order(context, &state.settings, &state.dns, key, host).await)
    }

    async fn store(&self, host: &str, certificate: &Certificate) -> Result<()> {
        tracing::info!(host, "received a certificate");
        let secrets = &self.context.secrets;
        let [issued, attempts] = [ISSUED, ATTEMPTS].map(|prefix| format!("{prefix}{host}"));
        let (issued, cleared) =
            tokio::join!(biased; secrets.put(&issued, certificate), secrets.delete(&attempts));
        // An issuer with a wrong clock must not cause a flood of orders.
        if self.context.state().needs_order(host, now()) {
            sleep(FLOOD_PAUSE).await;
        }
        issued.and(cleared)
    }

    pub(crate) async fn ask_for_advice(&self, issuer: &Issuer, host: &str) -> Result<()> {
        let (_slot, state) = (self.slots.acquire().await, self.context.state());
        let Some(certificate) = state.issued.get(host) else {
            return Ok(());
        };
        let (mut advice, ()) = tokio::join!(issuer.advice(certificate), sleep(MIN_ADVICE_TIME));
        // An issuer that advises the renewal of each new certificate must not cause a flood of orders.
        advice.renewal_time = advice
            .renewal_time
            .map(|time| time.max(certificate.earliest_renewal()));
        self.context
            .secrets
            .put(&format!("{ADVICE}{host}"), &advice)
            .await
    }
}
