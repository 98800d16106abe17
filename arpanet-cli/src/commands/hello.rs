//! The hidden commands `hello` and `fetch`: a web server with one page and its client, which run in the containers of the demo.

use std::net::Ipv4Addr;
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::http::client_builder;
use tokio::net::TcpListener;

use crate::output::print_result;

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves requests until the process is killed.
pub(crate) async fn serve(port: u16) -> Result<()> {
    let failed = |source| {
        let message = format!("could not listen on port {port}");
        Error::new(ErrorKind::Unavailable, message).with_source(source)
    };
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        .await
        .map_err(failed)?;
    let host = nix::unistd::gethostname().unwrap_or_default();
    let router = axum::Router::new().fallback(format!("hello from {}\n", host.display()));
    axum::serve(listener, router).await.map_err(failed)
}

/// Prints the response for a URL.
pub(crate) async fn fetch(url: &str) -> Result<()> {
    let failed = |source| {
        let message = format!("could not fetch {url}");
        Error::new(ErrorKind::Unavailable, message).with_source(source)
    };
    let client = client_builder().timeout(HTTP_TIMEOUT).build();
    let request = client.map_err(failed)?.get(url);
    let response = request.send().await.map_err(failed)?;
    let body = response.text().await.map_err(failed)?;
    print_result(body.trim_end())
}
