//! Passes a request to an engine, with its streams and upgrades.

use std::time::Duration;

use arpanet_core::cluster::CallStream;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, BufReader, copy_buf, sink, split};
use tokio::time::timeout;

use super::{Engine, Request, Response, Route, Site, response};
use crate::error::{Error, Result};

const BUFFER_BYTES: usize = 64 << 10;
/// How long input is read after the end of the output. A socket that is closed with unread input can lose its output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the engine's response as soon as its head has arrived. An error gets the name of the node.
pub(crate) async fn forward(site: &Site, engine: &Engine, request: Request) -> Result<Response> {
    forward_holding(site, engine, request, ()).await
}

/// Same as [`forward`], and keeps a value until the response or the upgraded connection has ended.
pub(crate) async fn forward_holding(
    site: &Site,
    engine: &Engine,
    mut request: Request,
    guard: impl Send + Sync + 'static,
) -> Result<Response> {
    let client = request.upgrade.take();
    let mut response = match request.method {
        Method::HEAD => engine.send(request).await?,
        _ => engine.call(request).await?,
    };
    if let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
        let server = hyper::upgrade::on(&mut response);
        site.spawn(engine.down.clone().run_until_cancelled_owned(async move {
            if let Ok((client, server)) = tokio::try_join!(client, server) {
                splice(TokioIo::new(client), TokioIo::new(server)).await;
            }
            drop(guard);
        }));
        return Ok(response);
    }
    Ok(response::holding(response, guard))
}

/// Connects another endpoint to the engine of this node.
pub(crate) async fn tunnel(site: &Site, request: Request) -> Result<Response> {
    let client = (request.upgrade).ok_or_else(|| Error::invalid("a tunnel needs an upgrade"))?;
    let route = Route::LocalEngine(site.host.clone());
    let engine = route.connect().await;
    let engine = engine.map_err(|error| Error::unavailable(error.to_string()))?;
    site.spawn(async move {
        if let Ok(client) = client.await {
            splice(TokioIo::new(client), engine).await;
        }
    });
    let mut response = response::empty(StatusCode::SWITCHING_PROTOCOLS);
    response::add_upgrade(response.headers_mut());
    Ok(response)
}

/// Copies both directions until the server's output has ended. The end of the client's input only closes that direction.
async fn splice(client: impl CallStream, server: impl CallStream) {
    let ((from_client, mut to_client), (from_server, mut to_server)) =
        (split(client), split(server));
    let input = async {
        let mut from_client = BufReader::with_capacity(BUFFER_BYTES, from_client);
        let _ = copy_buf(&mut from_client, &mut to_server).await;
        let _ = to_server.shutdown().await;
        let _ = copy_buf(&mut from_client, &mut sink()).await;
    };
    let output = async {
        let mut from_server = BufReader::with_capacity(BUFFER_BYTES, from_server);
        let _ = copy_buf(&mut from_server, &mut to_client).await;
        let _ = to_client.shutdown().await;
    };
    tokio::pin!(input, output);
    tokio::select! {
        () = &mut input => output.await,
        () = &mut output => drop(timeout(DRAIN_TIMEOUT, input).await),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn delivers_output_that_follows_the_end_of_the_input() {
        let ((mut client, near), (far, mut server)) = (duplex(8), duplex(8));
        tokio::spawn(splice(near, far));
        client.write_all(b"input").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut input, mut output) = (String::new(), String::new());
        server.read_to_string(&mut input).await.unwrap();
        server.write_all(b"output").await.unwrap();
        drop(server);
        client.read_to_string(&mut output).await.unwrap();
        assert_eq!((input.as_str(), output.as_str()), ("input", "output"));
    }
}
