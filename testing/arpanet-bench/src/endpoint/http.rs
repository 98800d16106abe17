//! An HTTP client that adds no time of its own, unlike the start of a program.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::failure::{Failure, Outcome};

/// Time limit of each read from a Docker socket.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request such as `GET /`, and returns the body of a successful response.
pub(super) fn send(mut stream: impl Read + Write, request: &str, body: &str) -> Outcome<String> {
    // The response to HTTP/1.0 has no chunks, and ends with the connection.
    let message = format!(
        "{request} HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(message.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let is_success = response
        .split(' ')
        .nth(1)
        .is_some_and(|status| status.starts_with('2'));
    match response.split_once("\r\n\r\n") {
        Some((_, body)) if is_success => Ok(body.to_owned()),
        _ => Err(Failure::new(format!("{request}: {response}"))),
    }
}

/// Like [`send`], on a new connection to a Docker socket.
pub(super) fn call(socket: &Path, request: &str, body: &str) -> Outcome<String> {
    let stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    send(stream, request, body)
}
