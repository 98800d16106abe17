//! Publishes the URLs whose responses are mostly server errors, so that each node can report them without a request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::changes::Changes;
use crate::context::Context;
use crate::state::FAILING_URLS;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is cancelled. It writes only changes.
pub(crate) async fn run(context: Arc<Context>) {
    let node = context.cluster.local_node().to_string();
    let key = format!("{FAILING_URLS}{node}");
    let mut changes = Changes::new(&context);
    let is_needed =
        || context.state().failing_urls.contains_key(&node) || !context.local_replicas().is_empty();
    loop {
        changes.wait_until(INTERVAL, is_needed).await;
        sleep(INTERVAL).await;
        let state = context.state();
        let published = state.failing_urls.get(&node);
        let Ok(urls) = context.services.failing_urls().await else {
            continue;
        };
        if urls == *published.unwrap_or(&BTreeSet::new()) {
            continue;
        }
        // The next pass repeats a write that has failed.
        if urls.is_empty() {
            let _ = context.secrets.delete(&key).await;
        } else {
            let _ = context.secrets.put(&key, &urls).await;
        }
    }
}
