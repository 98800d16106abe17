//! Checks that `openapi.json` and the reference page match the code. `just api-reference` writes them.

use std::fmt::Write;

use itertools::Itertools;
use serde_json::Value;

use super::{NODE_PREFIX, NODE_SUFFIX, document};
use crate::api::routes;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn cell(description: &Value) -> String {
    text(description)
        .split_whitespace()
        .join(" ")
        .replace('|', "\\|")
}

fn type_name(schema: &Value) -> String {
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    let constants = items(&schema["enum"]).chain(schema.get("const"));
    let constants = constants.map(|constant| format!("`{constant}`"));
    let names = constants
        .chain(items(&schema["anyOf"]).map(type_name))
        .join(" or ");
    if !names.is_empty() {
        return names;
    }
    let types = items(&schema["type"]).chain(schema.get("type").filter(|it| it.is_string()));
    let mut names = types.map(|name| match text(name) {
        "array" if schema["items"].is_object() => {
            format!("list of {}", type_name(&schema["items"]))
        }
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", type_name(&schema["additionalProperties"]))
        }
        "object" => {
            let field = |(name, field)| format!("`{name}`: {}", type_name(field));
            format!(
                "{{{}}}",
                entries(&schema["properties"]).map(field).join(", ")
            )
        }
        "string" if schema["format"] == "binary" => "bytes".to_owned(),
        "string" if schema["examples"].is_array() => {
            let examples = items(&schema["examples"]).map(|example| format!("`{example}`"));
            format!("string ({})", examples.format(", "))
        }
        name => name.to_owned(),
    });
    Some(names.join(" or "))
        .filter(|it| !it.is_empty())
        .unwrap_or("object".into())
}

fn operation_row(method: &str, path: &str, operation: &Value) -> String {
    let parameters = items(&operation["parameters"]).filter(|it| it["in"] != "path");
    let parameters = parameters.map(|parameter| {
        let optional = if parameter["required"] == true {
            ""
        } else {
            ", optional"
        };
        let (name, place) = (text(&parameter["name"]), text(&parameter["in"]));
        format!(
            "`{name}` ({place}{optional}): {}",
            cell(&parameter["description"])
        )
    });
    let schemas = |part: &Value| {
        entries(&part["content"])
            .map(|(_, it)| type_name(&it["schema"]))
            .join(", ")
    };
    let mut input = parameters.chain(operation.get("requestBody").map(schemas));
    let responses = &operation["responses"];
    let response = responses.get("200").unwrap_or(&responses["101"]);
    let output = [text(&response["description"]).to_owned(), schemas(response)];
    let mut output = output
        .iter()
        .filter(|part| !["", "Success", "null"].contains(&part.as_str()));
    let (id, summary) = (text(&operation["operationId"]), text(&operation["summary"]));
    format!(
        "| `{method} {path}`<br>`{id}` | {summary} | {} | {} |\n",
        input.join("<br>"),
        output.join(": ")
    )
}

fn type_section(name: &str, schema: &Value) -> String {
    let mut page = format!("\n### {name}\n");
    if let Some(description) = schema["description"].as_str() {
        writeln!(page, "\n{description}").unwrap();
    }
    if schema["additionalProperties"].is_object() {
        writeln!(page, "\nType: {}", type_name(schema)).unwrap();
    }
    if schema["properties"].is_object() {
        page += "\n| field | type | meaning |\n| --- | --- | --- |\n";
    }
    for (field, property) in entries(&schema["properties"]) {
        let mark = if items(&schema["required"]).any(|name| name == field) {
            ""
        } else {
            "?"
        };
        let (kind, meaning) = (type_name(property), cell(&property["description"]));
        writeln!(page, "| `{field}`{mark} | {kind} | {meaning} |").unwrap();
    }
    if schema["oneOf"].is_array() {
        page += "\n| variant | meaning |\n| --- | --- |\n";
    }
    for variant in items(&schema["oneOf"]) {
        writeln!(
            page,
            "| {} | {} |",
            type_name(variant),
            cell(&variant["description"])
        )
        .unwrap();
    }
    page
}

fn page(document: &Value) -> String {
    let mut page = format!(
        "# HTTP API\n\n<!-- `just api-reference` generates this page from openapi.json. -->\n\n\
         [openapi.json](openapi.json) describes the API for programs, and [Use the API](../guides/use-the-api.md) has examples.\n\n{}",
        text(&document["info"]["description"])
    );
    let mut tag = "";
    // The list has the order of the sections, and JSON does not.
    for listed in routes::all().operations {
        if listed.id.ends_with(NODE_SUFFIX) {
            continue;
        }
        if std::mem::replace(&mut tag, listed.tag) != listed.tag {
            write!(page, "\n## Requests: {tag}\n\n").unwrap();
            if tag == "containers" {
                write!(page, "Except for the first, each also exists below `{NODE_PREFIX}`, with `{NODE_SUFFIX}` after its id.\n\n").unwrap();
            }
            page += "| request and id | function | input | result |\n| --- | --- | --- | --- |\n";
        }
        let (method, path) = (listed.method.as_str(), &listed.path);
        page += &operation_row(
            method,
            path,
            &document["paths"][path][method.to_lowercase()],
        );
    }
    page += "\n## Types\n\nA question mark marks an optional field.\n";
    let schemas = entries(&document["components"]["schemas"]);
    page + &schemas
        .map(|(name, schema)| type_section(name, schema))
        .join("")
}

#[test]
fn reference_matches_the_routes() {
    let routes = routes::all();
    assert!(
        routes
            .operations
            .iter()
            .map(|operation| &operation.id)
            .all_unique()
    );
    let document = document(&routes);
    for (file, expected) in [
        ("openapi.json", format!("{document:#}\n")),
        ("http-api.md", page(&document)),
    ] {
        let path = format!("{}/../docs/reference/{file}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("ARPANET_UPDATE_DOCS").is_some() {
            std::fs::write(&path, &expected).unwrap();
        }
        let is_current = std::fs::read_to_string(&path).unwrap() == expected;
        assert!(is_current, "{file} is outdated: run `just api-reference`");
    }
}
