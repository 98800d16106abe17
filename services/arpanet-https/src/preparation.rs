//! Starts the proxy and checks the directives, before a container with a URL is created.

use std::time::Duration;

use arpanet_core::{Error, Result};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::acme::AccountKey;
use crate::caddy::directives;
use crate::context::Context;
use crate::state::{ACCOUNT_KEY, DIRECTIVES, EXPECTED_SINCE, now};
use crate::{proxy, settings};

/// The time for which further containers get the error of a preparation, instead of repeating it.
const FAILURE_MEMORY: Duration = Duration::from_secs(1);
/// The pause between two announcements that a URL will follow.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// The replicas of a service are created at the same time, and need the same preparation. So they take turns, and share its failure.
#[derive(Debug, Default)]
pub(crate) struct Preparation(Mutex<Option<Failure>>);

#[derive(Debug)]
struct Failure {
    /// The proxy's image, and the id of the directives.
    input: (String, Option<String>),
    ended: Instant,
    error: Error,
}

impl Failure {
    fn copy_error(&self) -> Error {
        let copy = Error::new(self.error.kind(), self.error.message_with_causes());
        self.error.hint().into_iter().fold(copy, Error::with_hint)
    }
}

impl Preparation {
    /// See [`Https::prepare`](crate::Https::prepare).
    pub(crate) async fn run(
        &self,
        context: &Context,
        directives: Option<(&str, &str)>,
    ) -> Result<()> {
        let mut failed = self.0.lock().await;
        let image = settings::image(&context.state().settings).to_owned();
        let input = (image, directives.map(|(id, _)| id.to_owned()));
        failed.take_if(|last| last.input != input || last.ended.elapsed() > FAILURE_MEMORY);
        if failed.is_none() {
            let error = prepare(context, directives).await.err();
            *failed = error.map(|error| Failure {
                input,
                ended: Instant::now(),
                error,
            });
        }
        failed.as_ref().map_or(Ok(()), |it| Err(it.copy_error()))
    }
}

async fn prepare(context: &Context, directives: Option<(&str, &str)>) -> Result<()> {
    if context.state().account_key.is_none() {
        context.secrets.sync().await;
    }
    if let Some((id, text)) =
        directives.filter(|(id, _)| !context.state().directives.contains_key(*id))
    {
        let adapted = directives::adapt(context, text).await?;
        context
            .secrets
            .put(&format!("{DIRECTIVES}{id}"), &adapted)
            .await?;
    }
    if context.state().account_key.is_none() {
        context
            .secrets
            .put(ACCOUNT_KEY, &AccountKey::generate()?)
            .await?;
    }
    let applications = context.cluster.applications();
    if proxy::service(&applications).is_none_or(|service| service.expected == 0) {
        let renew = async {
            loop {
                let _ = context.secrets.put(EXPECTED_SINCE, &now()).await;
                sleep(RENEWAL_INTERVAL).await;
            }
        };
        // A pull can take longer than the proxy waits for its first URL.
        tokio::select! {
            biased;
            () = renew => {}
            result = proxy::apply(context) => result?,
        }
    } else if applications.urls.is_empty() {
        context.secrets.put(EXPECTED_SINCE, &now()).await?;
    }
    Ok(())
}
