//! Orders and renews the certificates of all URLs, on the node whose turn it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::Result;
use arpanet_core::task::spawn_boxed;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::acme::{AccountKey, Issuer};
use crate::certificate::fingerprint;
use crate::changes::{Changes, MAX_PAUSE};
use crate::context::{Context, View};
use crate::order::Orders;
use crate::proxy;
use crate::state::{ADVICE, ATTEMPTS, DIRECTIVES, Directives, ISSUED, REFUSALS, now};
use crate::wildcards::{Arrivals, is_wildcard, name_to_order};

const DAY: u64 = 24 * 60 * 60;
/// The time for which the cluster keeps expired certificates and unused directives, in seconds.
const RETENTION: u64 = 30 * DAY;
/// The pause while a name needs an order, whose turn or retry depends on the time.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Runs until it is cancelled. Each host name has a task of its own, so that a wrong one delays no other.
pub(crate) async fn run(context: Arc<Context>) {
    let (orders, mut arrivals) = (
        Arc::new(Orders::new(Arc::clone(&context))),
        Arrivals::default(),
    );
    let mut tasks = BTreeMap::<String, AbortOnDropHandle<()>>::new();
    let (mut issuer, mut cleaned) = (None::<Arc<Issuer>>, Instant::now());
    let (mut changes, mut pause) = (Changes::new(&context), MAX_PAUSE);
    loop {
        let view = changes.next_view(pause).await;
        let (state, node, now) = (&view.state, context.cluster.local_node(), now());
        let until_deadline = state.next_deadline(now).map(|time| time - now);
        pause = until_deadline.map_or(MAX_PAUSE, |it| MAX_PAUSE.min(Duration::from_secs(it)));
        let Some(key) = state
            .account_key
            .as_deref()
            .and_then(AccountKey::from_stored)
        else {
            continue;
        };
        issuer.take_if(|known| !known.has(&state.settings, &key));
        let issuer = issuer
            .get_or_insert_with(|| Arc::new(Issuer::new(state.settings.clone(), key.clone())));
        tasks.retain(|_, task| !task.is_finished());
        let has_proxy =
            proxy::service(&view.applications).is_some_and(|service| service.running > 0);
        let hosts = BTreeSet::from_iter(view.secure_hosts());
        arrivals.update(&hosts, now);
        let names = hosts
            .iter()
            .map(|host| name_to_order(state, &hosts, host, now));
        for host in &BTreeSet::from_iter(names.filter(|_| has_proxy)) {
            let needs_advice = view.is_leader
                && (state.certificate(host, now))
                    .is_some_and(|it| Some(it) == state.issued.get(host))
                && state
                    .advice(host)
                    .is_none_or(|advice| now >= advice.next_check);
            let must_wait = match state.dns.provider {
                Some(_) => arrivals.is_settling(host, now),
                None => is_wildcard(host),
            };
            let is_turn = || {
                state
                    .attempts
                    .get(host)
                    .cloned()
                    .unwrap_or_default()
                    .is_turn_of(node, &view.live_nodes, now)
            };
            let needs_order = state.needs_order(host, now);
            if needs_order || needs_advice {
                pause = BUSY_PAUSE;
            }
            let is_order = match needs_order {
                _ if tasks.contains_key(host) => continue,
                true if !must_wait && is_turn() => true,
                false if needs_advice => false,
                _ => continue,
            };
            let orders = Arc::clone(&orders);
            let issuer = Arc::clone(issuer);
            let key = key.clone();
            let name = host.to_owned();
            let task = spawn_boxed(async move {
                let result = match is_order {
                    true => orders.order(&issuer, &key, &name).await,
                    false => orders.ask_for_advice(&issuer, &name).await,
                };
                if let Err(error) = result {
                    tracing::warn!(host = name, %error, "could not store the state of a certificate");
                }
            });
            tasks.insert(host.to_owned(), AbortOnDropHandle::new(task));
        }
        if view.is_leader && cleaned.elapsed() >= CLEANUP_INTERVAL {
            cleaned = Instant::now();
            if let Err(error) = clean_up(&context, &view).await {
                tracing::warn!(%error, "could not remove unused certificates");
            }
        }
    }
}

/// Removes what no URL has needed for a long time. A certificate stays until after its end, so that a later `up` finds it.
async fn clean_up(context: &Context, view: &View) -> Result<()> {
    let (state, secrets, now) = (&view.state, &context.secrets, now());
    let hosts = BTreeSet::from_iter(view.secure_hosts());
    for (host, certificate) in &state.issued {
        if !hosts.contains(host.as_str()) && now > certificate.not_after.saturating_add(RETENTION) {
            secrets.delete(&format!("{ISSUED}{host}")).await?;
            secrets.delete(&format!("{ADVICE}{host}")).await?;
        }
    }
    for (host, attempts) in &state.attempts {
        if !hosts.contains(host.as_str()) && now > attempts.next_order() + DAY {
            secrets.delete(&format!("{ATTEMPTS}{host}")).await?;
        }
    }
    for id in state.refusals.keys() {
        if !(state.all_certificates())
            .any(|it| it.refusal.is_some() && fingerprint(&it.chain) == *id)
        {
            secrets.delete(&format!("{REFUSALS}{id}")).await?;
        }
    }
    for (id, stored) in &state.directives {
        let key = format!("{DIRECTIVES}{id}");
        let Some(mut directives) = Directives::parse(stored) else {
            continue;
        };
        let age = now.saturating_sub(directives.used_at);
        directives.used_at = now;
        match (view.applications.urls.iter()).any(|url| url.directives.as_ref() == Some(id)) {
            true if age > DAY => secrets.put(&key, &directives).await?,
            false if age > RETENTION => secrets.delete(&key).await?,
            _ => {}
        }
    }
    Ok(())
}
