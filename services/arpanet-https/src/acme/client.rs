//! The HTTP client of one order. `instant-acme` drops the header `Retry-After` of an error, so this client keeps it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arpanet_client::https::HttpsSettings;
use arpanet_core::blocking::run_blocking;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::http::read_body;
use arpanet_util::internet::{client_builder, retry_after};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use parking_lot::Mutex;

use crate::certificate::read_chain;
use crate::state::now;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The connections to an issuer and the root certificates. Concurrent orders share them, and they end with the last one.
#[derive(Debug, Default)]
pub(super) struct Pool(tokio::sync::Mutex<Weak<reqwest::Client>>);

impl Pool {
    /// Returns a client that trusts the root certificates of the host and of the settings.
    pub(super) async fn client(&self, settings: &HttpsSettings) -> Result<Client> {
        let mut shared = self.0.lock().await;
        let http = match shared.upgrade() {
            Some(http) => http,
            None => Arc::new(build(settings).await?),
        };
        *shared = Arc::downgrade(&http);
        let retry_after = Arc::default();
        Ok(Client { http, retry_after })
    }
}

async fn build(settings: &HttpsSettings) -> Result<reqwest::Client> {
    let roots = match &settings.issuer_root {
        Some(pem) => read_chain(pem, "the issuer's root")?.1,
        None => Vec::new(),
    };
    let builder = run_blocking(|| Ok(client_builder(roots))).await?;
    let http = builder
        .timeout(REQUEST_TIMEOUT)
        .connect_timeout(CONNECT_TIMEOUT)
        .build();
    http.map_err(|source| {
        Error::new(ErrorKind::Internal, "could not create an HTTP client").with_source(source)
    })
}

#[derive(Debug, Clone)]
pub(super) struct Client {
    http: Arc<reqwest::Client>,
    retry_after: Arc<Mutex<Option<u64>>>,
}

impl Client {
    /// Returns the time that the issuer's last error has requested for a retry, in seconds since 1970.
    pub(super) fn retry_after(&self) -> Option<u64> {
        *self.retry_after.lock()
    }

    async fn send(
        self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn std::error::Error + Send + Sync>> {
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let response = self.http.execute(request.try_into()?).await?;
        if !response.status().is_success() {
            let seconds = retry_after(&response).map(|pause| pause.as_secs_f64().ceil() as u64);
            *self.retry_after.lock() = seconds.map(|seconds| now().saturating_add(seconds));
        }
        let mut copy = Response::new(());
        (*copy.status_mut(), *copy.headers_mut()) = (response.status(), response.headers().clone());
        let body = read_body(response, MAX_RESPONSE_BYTES)
            .await?
            .ok_or("the response is too large")?;
        Ok(copy.map(|()| Full::new(Bytes::from(body))).into())
    }
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let sent = self.clone().send(request);
        Box::pin(async { sent.await.map_err(instant_acme::Error::Other) })
    }
}
