//! The recorded part of weave's HTTP API. The file `behavior` in the router's directory selects faulty responses, and `requests`
//! lists all requests.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::mesh::Mesh;
use super::{fatal, listen_unix, read_setting};

struct Response {
    status: &'static str,
    kind: &'static str,
    body: String,
}

impl Response {
    fn text(status: &'static str, body: impl Into<String>) -> Self {
        Self {
            status,
            kind: "text/plain; charset=utf-8",
            body: body.into(),
        }
    }

    fn empty(status: &'static str) -> Self {
        Self {
            status,
            kind: "",
            body: String::new(),
        }
    }
}

struct Request {
    method: String,
    path: String,
    accepts_json: bool,
    body: String,
}

/// Handles requests until the process ends.
pub(super) fn serve(directory: &Path, address: &str, mesh: &Arc<Mesh>, database: &Path) {
    std::thread::scope(|threads| {
        if address.starts_with('/') {
            for stream in listen_unix(address).incoming().flatten() {
                threads.spawn(|| handle(stream, directory, mesh, database));
            }
        } else {
            let listener = TcpListener::bind(address)
                .unwrap_or_else(|error| fatal(&format!("{address}: {error}")));
            for stream in listener.incoming().flatten() {
                threads.spawn(|| handle(stream, directory, mesh, database));
            }
        }
    });
}

fn handle(stream: impl Read + Write, directory: &Path, mesh: &Arc<Mesh>, database: &Path) {
    let mut stream = BufReader::new(stream);
    let Some(request) = read(&mut stream) else {
        return;
    };
    record_request(directory, &request);
    let mut response = response(&request, mesh, database);
    let mut announced_length = None;
    match read_setting(directory, "behavior").as_str() {
        "" => {}
        "slow" => std::thread::sleep(Duration::from_millis(300)),
        "500" => response = Response::text("500 Internal Server Error", "something went wrong\n"),
        "503" => response = Response::empty("503 Service Unavailable"),
        "half" => {
            let length = response.body.len().max(20);
            announced_length = Some(length);
            response.body.truncate(length / 2);
        }
        "garbage" => response.body = "{\"Ready\": tru".to_owned(),
        "hang" => std::thread::sleep(Duration::from_secs(600)),
        "die" => std::process::exit(3),
        other => fatal(&format!("unknown behavior: {other}")),
    }
    let length = announced_length.unwrap_or(response.body.len());
    let kind = match response.kind {
        "" => String::new(),
        kind => format!("Content-Type: {kind}\r\n"),
    };
    let head = format!(
        "HTTP/1.1 {}\r\n{kind}Content-Length: {length}\r\nConnection: close\r\n\r\n{}",
        response.status, response.body
    );
    let _ = stream.get_mut().write_all(head.as_bytes());
}

fn read(stream: &mut impl BufRead) -> Option<Request> {
    let lines = stream
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let lines: Vec<String> = lines.collect::<Result<_, _>>().ok()?;
    let mut first = lines.first()?.split(' ');
    let (method, path) = (first.next()?.to_owned(), first.next()?.to_owned());
    let header = |name: &str| {
        lines.iter().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name)
                .then(|| value.trim().to_owned())
        })
    };
    let length = header("content-length")
        .and_then(|length| length.parse().ok())
        .unwrap_or(0);
    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    Some(Request {
        method,
        path,
        accepts_json: header("accept").is_some_and(|kind| kind == "application/json"),
        body: String::from_utf8(body).ok()?,
    })
}

fn record_request(directory: &Path, request: &Request) {
    let line = format!("{} {} {}\n", request.method, request.path, request.body);
    let file = fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(directory.join("requests"));
    let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
}

fn peers(form: &str) -> Vec<String> {
    form.split('&')
        .filter_map(|field| field.strip_prefix("peer="))
        .map(|peer| peer.replace("%3A", ":").replace("%21", "!"))
        .collect()
}

fn response(request: &Request, mesh: &Arc<Mesh>, database: &Path) -> Response {
    let save_targets = || {
        let state = mesh.state();
        let lines: String = state
            .targets
            .values()
            .map(|attempt| format!("{}\n", attempt.original))
            .collect();
        let _ = fs::write(database, lines);
    };
    match (request.method.as_str(), request.path.as_str()) {
        ("GET", "/status") => {
            let me = &mesh.me;
            Response::text(
                "200 OK",
                format!(
                    "        Version: 2.9.0 (version check update disabled)\n\n        Service: router\n       Protocol: weave 1..2\n           Name: {}({})\n",
                    me.name, me.nickname
                ),
            )
        }
        ("GET", "/report") if request.accepts_json => Response {
            status: "200 OK",
            kind: "application/json",
            body: format!("{:#}", mesh.report()),
        },
        ("GET", "/report") => Response::text(
            "400 Bad Request",
            "error: must supply one format parameter\n",
        ),
        // Like weave without its address allocator, crashes on this request.
        ("GET", "/metrics") => std::process::exit(2),
        ("POST", "/connect") => match mesh.connect(&peers(&request.body)) {
            Ok(()) => {
                save_targets();
                Response::empty("200 OK")
            }
            Err(message) => Response::text("400 Bad Request", message),
        },
        ("POST", "/forget") => {
            mesh.forget(&peers(&request.body));
            save_targets();
            Response::empty("200 OK")
        }
        ("GET", "/connect") => Response::empty("405 Method Not Allowed"),
        _ => Response::text(
            "501 Not Implemented",
            "there is no recording of this request\n",
        ),
    }
}
