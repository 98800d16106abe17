//! Gives errors hints that a program can pass on. The layers below name the commands that an operator would type.

use arpanet_core::Error;

const PROBLEMS: &str = "GET /v1/problems lists what is wrong with the cluster";

/// The first part of a hint that matches selects its replacement.
const REPLACEMENTS: [(&str, &str); 9] = [
    (
        "docker login",
        "check the name in container.image, and set the credentials of the request",
    ),
    (
        "docker load",
        "check the name in container.image, or upload the image with PUT /v1/images",
    ),
    (
        "arpanet2 upgrade",
        "upgrade the nodes; GET /v1/nodes lists their versions",
    ),
    (
        "arpanet2 undrain",
        "undrain a node with DELETE /v1/nodes/NODE/drain, or change nodes in the spec",
    ),
    (
        "arpanet2 label",
        "change nodes in the spec, or set labels with PATCH /v1/nodes/NODE/labels",
    ),
    (
        "arpanet2 nodes",
        "check nodes, millicpus and memory_bytes in the spec; GET /v1/nodes lists what each node has",
    ),
    (
        "arpanet2 forget",
        "start that node; if it is lost for good, remove it with DELETE /v1/nodes/NODE",
    ),
    ("arpanet2 ", PROBLEMS),
    ("docker ", PROBLEMS),
];

pub(super) fn for_programs(error: Error) -> Error {
    let hint = error.hint().unwrap_or_default();
    match REPLACEMENTS.iter().find(|(part, _)| hint.contains(part)) {
        Some((_, replacement)) => error.with_hint(*replacement),
        None => error,
    }
}
