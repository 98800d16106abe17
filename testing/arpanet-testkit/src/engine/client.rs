//! Single requests to an engine or an endpoint.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

/// The status and the body of a response. A stream of several values becomes a list, and a lost connection has the status 599.
pub type Reply = (u16, Value);

/// Encodes the parameter `filters`.
#[must_use]
pub fn filters(filters: &Value) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("filters", &filters.to_string()).finish()
}

/// Sends a request such as `GET /version` on a new connection.
pub async fn call(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    line: &str,
    body: &Value,
) -> Reply {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    call_with_bytes(stream, line, body.into()).await
}

/// Same as [`call`], with any body.
pub async fn call_with_bytes(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    line: &str,
    body: Vec<u8>,
) -> Reply {
    call_as("Docker-Client", stream, line, body).await
}

/// Same as [`call_with_bytes`], with this `User-Agent`.
pub async fn call_as(
    agent: &str,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    line: &str,
    body: Vec<u8>,
) -> Reply {
    call_with_headers(&[("user-agent", agent.to_owned())], stream, line, body).await
}

/// Same as [`call_with_bytes`], with these headers in place of the `User-Agent`.
pub async fn call_with_headers(
    headers: &[(&str, String)],
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    line: &str,
    body: Vec<u8>,
) -> Reply {
    let (method, target) = line.split_once(' ').unwrap();
    let mut request = hyper::Request::builder()
        .method(method)
        .uri(target)
        .header("host", "docker")
        .header("content-type", "application/json");
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    let request = request.body(Full::new(Bytes::from(body))).unwrap();
    let exchange = async {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let response = sender.send_request(request).await?;
        Ok::<_, hyper::Error>((
            response.status().as_u16(),
            response.collect().await?.to_bytes(),
        ))
    };
    let Ok((status, bytes)) = exchange.await else {
        return (599, Value::Null);
    };
    let values = serde_json::Deserializer::from_slice(&bytes).into_iter::<Value>();
    let mut values = Vec::from_iter(values.map_while(Result::ok));
    (
        status,
        if values.len() > 1 {
            values.into()
        } else {
            values.pop().unwrap_or_default()
        },
    )
}
