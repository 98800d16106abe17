//! The calls of HTTPS on one node.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_client::https::{
    CertificateStatus, HttpsSettings, HttpsStatus, OwnCertificate, Validity,
};
use arpanet_core::{Cluster, Error, ErrorKind, Result};
use arpanet_secrets::Secrets;
use tokio::sync::Mutex;

use crate::caddy::{check, replicas};
use crate::certificate::{Certificate, fingerprint};
use crate::context::{Context, Services};
use crate::error::invalid;
use crate::preparation::Preparation;
use crate::state::{ATTEMPTS, DNS, OWN, REFUSALS, SETTINGS, State, now};
use crate::{issuance, lego, proxy, settings, status};

/// The clock of an issuer can be ahead.
const CLOCK_TOLERANCE_SECONDS: u64 = 60 * 60;

/// HTTPS on one node. Each node of a cluster has one, and all give the same results.
#[derive(Debug)]
pub struct Https {
    context: Arc<Context>,
    preparation: Preparation,
    /// Held during a change of the settings. Its checks take seconds, and a concurrent change would be lost.
    changing: Mutex<()>,
    loads: replicas::LoadRequests,
}

impl Https {
    /// Creates the HTTPS of a running node. It changes nothing until the cluster has its first URL.
    #[must_use]
    pub fn new(cluster: Cluster, secrets: Arc<Secrets>, services: Box<dyn Services>) -> Self {
        Self {
            context: Arc::new(Context::new(cluster, secrets, services)),
            preparation: Preparation::default(),
            changing: Mutex::default(),
            loads: replicas::LoadRequests::default(),
        }
    }

    /// Runs the proxy and keeps the certificates current, until it is cancelled. A node with a Docker engine calls this once.
    pub async fn run(self: Arc<Self>) {
        let context = || Arc::clone(&self.context);
        tokio::join!(
            proxy::run(context()),
            replicas::run(context(), &self.loads),
            crate::caddy::sticky::run(context()),
            crate::caddy::collector::run(context()),
            crate::server_errors::run(context()),
            issuance::run(context())
        );
    }

    /// Returns the URLs with their certificates, as this node knows them.
    #[must_use]
    pub fn status(&self) -> HttpsStatus {
        let applications = self.context.cluster.applications();
        let live_nodes = self.context.cluster.live_nodes();
        status::describe(
            &self.context.state(),
            &applications.urls,
            &live_nodes,
            now(),
        )
    }

    /// Returns when the proxy runs, so that a container with a URL can be created. A second call changes nothing.
    ///
    /// `directives` are the id and the text of that container's directives. If no URL follows, the proxy is removed again.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for invalid directives, and those of the service API if Caddy cannot start.
    pub async fn prepare(&self, directives: Option<(&str, &str)>) -> Result<()> {
        self.preparation.run(&self.context, directives).await
    }

    /// Checks that a wildcard such as `*.example.com` has a certificate, or can get one.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if it has none, and no DNS provider is set.
    pub async fn check_wildcard(&self, host: &str) -> Result<()> {
        self.context.secrets.sync().await;
        let state = self.context.state();
        if state.dns.provider.is_none() && state.needs_order(host, now()) {
            let error = Error::new(ErrorKind::Conflict, status::NO_PROVIDER);
            return Err(error.with_hint(status::PROVIDER_HINT));
        }
        Ok(())
    }

    /// Returns when the replicas on this node have the present routes. Waits up to 10 s for the first certificates of these URLs.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a replica cannot load its configuration.
    pub async fn wait_for_routes(&self, urls: &BTreeSet<String>) -> Result<()> {
        self.loads.wait(&self.context, urls).await
    }

    /// Changes settings, and returns all. Caddy and lego try their settings first, and a running proxy gets a new image. A second call changes nothing.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for an invalid value, and those of the service API if an image cannot run. Nothing has changed then.
    pub async fn set(&self, changes: &HttpsSettings) -> Result<HttpsSettings> {
        let (context, _changing) = (&self.context, self.changing.lock().await);
        context.secrets.sync().await;
        let earlier = context.state();
        let (new, dns) = settings::change(&earlier.settings, &earlier.dns, changes)?;
        if dns.provider.is_some() && dns != earlier.dns {
            lego::check(context, &new, &dns).await?;
        }
        if settings::image(&new) != settings::image(&earlier.settings) {
            self.change_image(&earlier, &new).await?;
        } else if new.trusted_proxies != earlier.settings.trusted_proxies {
            check::validate(context, &new, &[], status::refusal_hint).await?;
        }
        // A part that this call does not change can have changed on another node.
        if new != earlier.settings {
            context.secrets.put(SETTINGS, &new).await?;
        }
        if dns != earlier.dns {
            context.secrets.put(DNS, &dns).await?;
        }
        if settings::issuer(&new) != settings::issuer(&earlier.settings) {
            // The limits of the earlier issuer no longer apply.
            for host in earlier.attempts.keys() {
                self.context
                    .secrets
                    .delete(&format!("{ATTEMPTS}{host}"))
                    .await?;
            }
        } else if new != earlier.settings || dns != earlier.dns {
            self.retry().await?;
        }
        if changes.trusted_proxies.is_some() {
            context.services.wait_for_proxy().await?;
        }
        Ok(settings::with_defaults(&new, &dns))
    }

    /// Stores settings with a new image, and deploys that if the proxy runs.
    async fn change_image(&self, earlier: &State, new: &HttpsSettings) -> Result<()> {
        let (context, now) = (&self.context, now());
        let is_usable = |it: &&Certificate| it.refusal.is_none() && now <= it.not_after;
        let certificates = Vec::from_iter(earlier.all_certificates().filter(is_usable));
        check::validate(context, new, &certificates, status::refusal_hint).await?;
        context.secrets.put(SETTINGS, new).await?;
        if proxy::service(&context.cluster.applications()).is_some()
            && let Err(error) = proxy::apply(context).await
        {
            context.secrets.put(SETTINGS, &earlier.settings).await?;
            return Err(error);
        }
        // The new image might accept them.
        for id in earlier.refusals.keys() {
            context.secrets.delete(&format!("{REFUSALS}{id}")).await?;
        }
        Ok(())
    }

    /// Repeats the failed orders as soon as the issuer's limits allow that. Returns before they have ended.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if no node can store the change.
    pub async fn retry(&self) -> Result<()> {
        for (host, mut attempts) in self.context.state().attempts.clone() {
            attempts.hurry();
            self.context
                .secrets
                .put(&format!("{ATTEMPTS}{host}"), &attempts)
                .await?;
        }
        Ok(())
    }

    /// Adds a certificate, or replaces the one with the same names. Returns when the proxy presents it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] unless it is valid now, the key belongs to it, and Caddy accepts it.
    /// Those of the service API if Caddy cannot run.
    pub async fn add_certificate(&self, own: &OwnCertificate) -> Result<CertificateStatus> {
        let (certificate, now) = (Certificate::parse(&own.chain, &own.key, None)?, now());
        if certificate.validity(now) == Validity::Expired {
            return Err(invalid("the certificate has expired", "add its successor"));
        } else if certificate.not_before > now + CLOCK_TOLERANCE_SECONDS {
            return Err(invalid(
                "the certificate is not valid yet",
                "add it after its validity has begun",
            ));
        }
        self.context.secrets.sync().await;
        let settings = &self.context.state().settings;
        let hint =
            |_: &Certificate| "ask its issuer for a certificate without this defect".to_owned();
        check::validate(&self.context, settings, &[&certificate], hint).await?;
        let refusal = format!("{REFUSALS}{}", fingerprint(&certificate.chain));
        self.context.secrets.delete(&refusal).await?;
        let key = format!("{OWN}{}", certificate.names.join(","));
        self.context.secrets.put(&key, &certificate).await?;
        self.context.services.wait_for_proxy().await?;
        Ok(certificate.status(now))
    }

    /// Removes the added certificates that list a name. The cluster then orders certificates for the URLs that have used them.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if none lists the name, as after an earlier call.
    pub async fn remove_certificate(&self, name: &str) -> Result<()> {
        let (state, name) = (self.context.state(), name.trim().to_lowercase());
        let found = Vec::from_iter(state.own.iter().filter(|(_, it)| it.names.contains(&name)));
        if found.is_empty() {
            let message = format!(
                "no added certificate has the name {:?}",
                Error::sanitize(&name)
            );
            return Err(
                Error::new(ErrorKind::NotFound, message).with_hint("arpanet2 https lists them")
            );
        }
        for (names, _) in found {
            self.context
                .secrets
                .delete(&format!("{OWN}{names}"))
                .await?;
        }
        self.context.services.wait_for_proxy().await
    }
}
