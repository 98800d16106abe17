//! Finds the secrets of state files in logs and output.

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use serde_json::Value;

/// Keys and hashes have this length. State files contain them as arrays of numbers.
const SECRET_BYTES: usize = 32;

/// Returns all byte arrays of this length in a state file.
pub(super) fn secrets_in(state: &Value) -> Vec<Vec<u8>> {
    match state {
        Value::Object(fields) => fields.values().flat_map(secrets_in).collect(),
        Value::Array(values) => {
            let byte = |value: &Value| value.as_u64().and_then(|byte| u8::try_from(byte).ok());
            match values.iter().map(byte).collect::<Option<Vec<u8>>>() {
                Some(bytes) if bytes.len() == SECRET_BYTES => vec![bytes],
                _ => values.iter().flat_map(secrets_in).collect(),
            }
        }
        _ => Vec::new(),
    }
}

/// Whether a text contains these bytes as numbers, in Base64, or in hexadecimal.
pub(super) fn contains_secret(text: &str, secret: &[u8]) -> bool {
    let numbers: Vec<String> = secret.iter().map(ToString::to_string).collect();
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let encodings = [
        numbers.join(","),
        numbers.join(", "),
        BASE64_STANDARD_NO_PAD.encode(secret),
    ];
    encodings.iter().any(|encoding| text.contains(encoding))
        || text.to_ascii_lowercase().contains(&hex)
}

#[test]
fn finds_secrets_in_all_encodings() {
    let key: Vec<u8> = (100..132).collect();
    let salt: Vec<u8> = (0..16).collect();
    let state =
        serde_json::json!({"node": {"key": {"id": 1, "key": key}, "salt": salt}, "all": [[key]]});
    assert_eq!(secrets_in(&state), [key.clone(), key.clone()]);
    for text in [
        state.to_string(),
        format!("{key:?}"),
        key.iter().map(|byte| format!("{byte:02X}")).collect(),
        format!("key={}", BASE64_STANDARD_NO_PAD.encode(&key)),
    ] {
        assert!(contains_secret(&text, &key), "{text}");
    }
    assert!(!contains_secret(&format!("{:?}", &key[1..]), &key));
}
