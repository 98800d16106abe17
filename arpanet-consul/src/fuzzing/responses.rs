//! Generates responses of a faulty Consul.

use std::collections::VecDeque;
use std::sync::Mutex;

use arpanet_core::unstructured::Unstructured;
use arpanet_core::{Error, ErrorKind, Result};
use reqwest::StatusCode;
use serde_json::{Value, json};

use crate::query::QueryResult;

type Response = (StatusCode, QueryResult<Vec<u8>>);

/// Responses to the next requests, whatever those are. `None` stands for a failed connection.
#[derive(Debug)]
pub(crate) struct ResponseScript(Mutex<VecDeque<Option<Response>>>);

impl ResponseScript {
    pub(super) fn generate(input: &mut Unstructured<'_>) -> Self {
        let responses = std::iter::from_fn(|| (!input.is_empty()).then(|| response(input)));
        Self(Mutex::new(responses.collect()))
    }

    pub(crate) fn next_response(&self) -> Result<Response> {
        let response = self.0.lock().unwrap().pop_front().flatten();
        response.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the connection failed"))
    }
}

fn response(input: &mut Unstructured<'_>) -> Option<Response> {
    const STATUS: [u16; 10] = [200, 200, 200, 200, 204, 404, 409, 403, 429, 500];
    let status = StatusCode::from_u16(input.choose(&STATUS)).unwrap();
    let mut headers = reqwest::header::HeaderMap::new();
    if input.bool() {
        headers.insert("x-consul-index", input.number().into());
    }
    if input.byte() < 16 {
        headers.insert("x-consul-knownleader", "false".parse().unwrap());
    }
    let body = match input.byte() % 8 {
        0 | 2 => input.bytes().to_vec(),
        1 => return None,
        kind => body(kind, input).to_string().into_bytes(),
    };
    Some((status, QueryResult::new(&headers, body)))
}

fn body(kind: u8, input: &mut Unstructured<'_>) -> Value {
    match kind {
        3 => list(input, entry),
        4 => list(input, key_value),
        5 => match input.byte() % 4 {
            0 => json!({ "Results": list(input, |input| json!({ "KV": key_value(input) })) }),
            _ => {
                json!({ "Results": null, "Errors": list(input, |input| json!({ "What": error_message(input) })) })
            }
        },
        6 => match input.byte() % 6 {
            0 => json!(true),
            1 => json!(false),
            2 => json!({ "ID": name(input) }),
            3 => json!([{ "ID": name(input) }]),
            4 => Value::Null,
            _ => json!(name(input)),
        },
        _ => match input.byte() % 4 {
            0 => (0..input.byte() % 4)
                .map(|_| (name(input), json!([])))
                .collect(),
            1 => list(
                input,
                |input| json!({ "Name": name(input), "Status": input.byte() % 5 }),
            ),
            2 => list(input, |input| json!(name(input))),
            _ => service(input),
        },
    }
}

fn list(
    input: &mut Unstructured<'_>,
    mut item: impl FnMut(&mut Unstructured<'_>) -> Value,
) -> Value {
    (0..input.byte() % 5).map(|_| item(input)).collect()
}

/// Generates a name, mostly one that the requests use.
fn name(input: &mut Unstructured<'_>) -> String {
    const NAMES: [&str; 14] = [
        "web",
        "web",
        "db",
        "Web",
        "consul",
        "arpanet-member",
        "arpanet:0.1:web",
        "node1",
        "node2",
        "a/b",
        "arpanet/locks/a/b",
        "mine",
        "",
        "..",
    ];
    match input.byte() {
        other @ 200.. => format!("{}{other}", input.text()),
        known => NAMES[usize::from(known) % NAMES.len()].to_owned(),
    }
}

fn error_message(input: &mut Unstructured<'_>) -> String {
    const WORDS: [&str; 7] = [
        "lock is already held",
        "lock delay",
        "invalid session",
        "index is stale",
        "lock isn't held",
        "Permission denied",
        "",
    ];
    format!("{}{}", input.choose(&WORDS), input.text())
}

fn key_value(input: &mut Unstructured<'_>) -> Value {
    json!({
        "Key": name(input),
        "Value": input.choose(&[json!(null), json!("dmFsdWU="), json!("?"), json!("")].each_ref()),
        "Session": input.bool().then(|| name(input)),
        "LockIndex": input.number(),
        "CreateIndex": input.number(),
        "ModifyIndex": input.number(),
    })
}

fn check(input: &mut Unstructured<'_>) -> Value {
    json!({
        "CheckID": input.choose(&["serfHealth", "arpanet", "arpanet:0.1:web:health", "service:x", ""]),
        "Status": input.choose(&["passing", "warning", "critical", "maintenance"]),
        "ServiceID": if input.bool() { name(input) } else { String::new() },
    })
}

fn service(input: &mut Unstructured<'_>) -> Value {
    let ip = |input: &mut Unstructured<'_>| match input.byte() % 8 {
        0 => String::new(),
        1 => input.text().to_owned(),
        2 => format!("10.253.0.{}", input.byte()),
        _ => format!("10.1.0.{}", input.byte()),
    };
    let meta = json!({
        "arpanet-node": input.choose(&["0.1", "0.2", "0.0", "x"]),
        "arpanet-name": input.choose(&["node1", "node2", "-", ""]),
        "arpanet-role": input.choose(&["boot", "server", "client", "king"]),
        "arpanet-net": input.choose(&["10.1.0.0/16", "10.1.0.0/24", "10.0.0.0/8", "x"]),
    });
    json!({
        "ID": name(input),
        "Service": name(input),
        "Tags": input.bool().then(|| list(input, |input| json!(name(input)))),
        "Address": ip(input),
        "Port": input.number() & 0x1_FFFF,
        "Meta": input.bool().then_some(meta),
    })
}

fn entry(input: &mut Unstructured<'_>) -> Value {
    json!({
        "Node": { "Node": name(input), "Address": format!("10.253.0.{}", input.byte()) },
        "Service": service(input),
        "Checks": input.bool().then(|| list(input, check)),
    })
}
