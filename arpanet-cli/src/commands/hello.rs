//! The hidden commands `hello` and `fetch`: a web server with one page and its client, which run in the containers of the demo.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::http::client_builder;
use clap::Args;

use crate::output::print_result;

const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct HelloArgs {
    /// The port to listen on
    #[arg(long)]
    port: u16,
}

#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// The URL to fetch
    url: String,
}

/// Serves requests until the process is killed.
pub(crate) fn serve(args: &HelloArgs) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, args.port)).map_err(|source| {
        let message = format!("could not listen on port {}", args.port);
        Error::new(ErrorKind::Unavailable, message).with_source(source)
    })?;
    for stream in listener.incoming().flatten() {
        // An error affects only this client.
        let _ = respond(stream);
    }
    Ok(())
}

fn respond(mut stream: TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
    let mut lines = BufReader::new(&stream).lines();
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    let host = nix::unistd::gethostname().unwrap_or_default();
    let body = format!("hello from {}\n", host.to_string_lossy());
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

/// Prints the response for a URL.
pub(crate) async fn fetch(args: &FetchArgs) -> Result<()> {
    let failed = |source| {
        let message = format!("could not fetch {}", args.url);
        Error::new(ErrorKind::Unavailable, message).with_source(source)
    };
    let client = client_builder().timeout(HTTP_TIMEOUT).build();
    let request = client.map_err(failed)?.get(&args.url);
    let response = request.send().await.map_err(failed)?;
    let body = response.text().await.map_err(failed)?;
    print_result(body.trim_end())
}
