//! Reads and changes the JSON of Docker's API without a schema, so that unknown fields pass through.

use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Accessors that treat a missing value and one of another type as empty.
pub trait Json {
    /// Returns a field of a request. Engines ignore the case of their names, too.
    fn field(&self, name: &str) -> &Value;
    /// Returns a field of a request, which is created if necessary.
    fn field_mut(&mut self, name: &str) -> &mut Value;
    /// Returns the fields. Any other value is replaced by an empty object.
    fn object_mut(&mut self) -> &mut Map<String, Value>;
    fn text(&self) -> &str;
    fn items(&self) -> &[Value];
    fn texts(&self) -> impl Iterator<Item = &str>;
    fn into_items(self) -> Vec<Value>;
    fn time(&self) -> Option<OffsetDateTime>;
    /// Whether it contains anything but Go's zero values, which clients send for the settings that they do not use.
    fn has_value(&self) -> bool;
    fn entries(&self) -> impl Iterator<Item = (&String, &Value)>;
}

impl Json for Value {
    fn field(&self, name: &str) -> &Value {
        let mut fields = self.entries();
        let found = fields.find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map_or(&Value::Null, |(_, value)| value)
    }

    fn field_mut(&mut self, name: &str) -> &mut Value {
        let object = self.object_mut();
        let key = object.keys().find(|key| key.eq_ignore_ascii_case(name));
        let key = key.map_or(name, String::as_str).to_owned();
        object.entry(key).or_insert(Value::Null)
    }

    fn object_mut(&mut self) -> &mut Map<String, Value> {
        match self {
            Value::Object(object) => object,
            other => {
                *other = Value::Object(Map::new());
                other.object_mut()
            }
        }
    }

    fn text(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn items(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.items().iter().map(Json::text)
    }

    fn time(&self) -> Option<OffsetDateTime> {
        OffsetDateTime::parse(self.text(), &Rfc3339).ok()
    }

    fn has_value(&self) -> bool {
        match self {
            Value::Array(items) => items.iter().any(Json::has_value),
            Value::Object(fields) => fields.values().any(Json::has_value),
            _ => !(self.is_null() || self == false || self == 0 || self == ""),
        }
    }

    fn into_items(self) -> Vec<Value> {
        match self {
            Value::Array(items) => items,
            _ => Vec::new(),
        }
    }

    fn entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.as_object().into_iter().flatten()
    }
}

/// Adds the report of one engine to that of others: lists are joined, and numbers are added.
pub fn add_report(total: &mut Value, report: Value) {
    match (total, report) {
        (Value::Array(total), Value::Array(items)) => total.extend(items),
        (Value::Object(total), Value::Object(fields)) => {
            for (name, value) in fields {
                add_report(total.entry(name).or_insert(Value::Null), value);
            }
        }
        (Value::Number(total), Value::Number(number)) => {
            if let (Some(left), Some(right)) = (total.as_i64(), number.as_i64()) {
                *total = left.saturating_add(right).into();
            }
        }
        (total @ Value::Null, value) => *total = value,
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn adds_reports_in_which_lists_can_be_null() {
        let mut total = Value::Null;
        for report in [
            json!({"Deleted": null, "Space": 1}),
            json!({"Deleted": ["a"], "Space": 2}),
            json!({"Deleted": null, "Space": 0}),
            json!({"Deleted": ["b"], "Space": 4}),
        ] {
            add_report(&mut total, report);
        }
        assert_eq!(total, json!({"Deleted": ["a", "b"], "Space": 7}));
    }

    #[test]
    fn changes_a_field_in_the_spelling_of_the_client() {
        let mut body = json!({"hostconfig": null});
        *body.field_mut("HostConfig").field_mut("Binds") = json!([]);
        assert_eq!(body, json!({"hostconfig": {"Binds": []}}));
    }
}
