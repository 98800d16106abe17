//! The parameters and filters of a request.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ApiVersion, Json};

/// The version and the parameters of a client's request, which its engine gets unchanged.
#[derive(Debug, Clone, Default)]
pub struct Parameters {
    /// `None` selects the latest version of the engine.
    pub version: Option<ApiVersion>,
    pub query: Query,
}

/// The decoded parameters, in their order.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Self {
        let pairs = form_urlencoded::parse(text.as_bytes());
        Self(pairs.into_owned().collect())
    }

    pub fn encode(&self) -> String {
        let mut text = form_urlencoded::Serializer::new(String::new());
        text.extend_pairs(&self.0).finish()
    }

    /// Returns all values of a parameter.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let pairs = self.0.iter().filter(move |(key, _)| key == name);
        pairs.map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter, or an empty text.
    pub fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    /// Reads a boolean like an engine.
    pub fn is_true(&self, name: &str) -> bool {
        let value = self.get(name).trim().to_ascii_lowercase();
        !["", "0", "no", "false", "none"].contains(&value.as_str())
    }

    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.0.retain(|(key, _)| key != name);
        self.append(name, value);
    }

    pub fn append(&mut self, name: &str, value: impl ToString) {
        self.0.push((name.to_owned(), value.to_string()));
    }

    /// Whether the filters are missing, or a JSON object of lists or sets.
    pub fn has_valid_filters(&self) -> bool {
        let text = self.get("filters");
        let filters = serde_json::from_str::<Option<BTreeMap<String, Value>>>(text);
        let is_list = |values: &Value| values.is_array() || values.is_object() || values.is_null();
        let is_valid = |filters: BTreeMap<_, _>| filters.values().all(is_list);
        text.is_empty() || filters.is_ok_and(|filters| filters.is_none_or(is_valid))
    }

    /// Returns the filters. Invalid ones count as none, and are left to the engines to reject.
    pub fn filters(&self) -> Filters {
        let filters: Value = serde_json::from_str(self.get("filters")).unwrap_or_default();
        // Clients send lists or sets.
        let values = |values: &Value| {
            let keys = values.entries().map(|(key, _)| key.as_str());
            values.texts().chain(keys).map(str::to_owned).collect()
        };
        let filters = filters.entries();
        let filters = filters.map(|(name, list)| (name.clone(), values(list)));
        Filters(filters.collect())
    }

    /// Removes the filters with these names from the query, because engines cannot apply them.
    /// Returns all filters, including the removed ones.
    pub fn take_filters(&mut self, names: &[&str]) -> Filters {
        let all = self.filters();
        if names.iter().any(|name| all.0.contains_key(*name)) {
            let mut remaining = all.0.clone();
            remaining.retain(|name, _| !names.contains(&name.as_str()));
            self.set_filters(&Filters(remaining));
        }
        all
    }

    pub fn set_filters(&mut self, filters: &Filters) {
        let set = |values: &Vec<String>| Value::from_iter(values.iter().map(|value| (value, true)));
        let filters = filters.0.iter().map(|(name, values)| (name, set(values)));
        self.set("filters", Value::from_iter(filters));
    }
}

/// The values of each filter. Engines apply them; the endpoint does so only for objects that no engine can list.
#[derive(Debug, Clone, Default)]
pub struct Filters(pub BTreeMap<String, Vec<String>>);

impl Filters {
    pub fn get(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether there is no filter except these.
    pub fn has_only(&self, names: &[&str]) -> bool {
        let mut used = self.0.iter().filter(|(_, values)| !values.is_empty());
        used.all(|(name, _)| names.contains(&name.as_str()))
    }

    /// Whether a filter is missing, or one of its values matches.
    pub fn allows(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        let values = self.get(name);
        values.is_empty() || values.iter().any(|value| matches(value))
    }

    /// Whether the filter `dangling` is true. One engine cannot decide that an object is unused,
    /// because it sees only its own containers.
    pub fn selects_unused(&self) -> bool {
        let values = self.get("dangling");
        values.iter().any(|value| value == "true" || value == "1")
    }

    /// Whether `labels` passes the label filters: it must match every `label` filter, and must not
    /// match all `label!` filters together.
    pub fn allows_labels(&self, labels: &Value) -> bool {
        let has_label = |filter: &String| match filter.split_once('=') {
            Some((key, value)) => labels[key] == value,
            None => labels.get(filter).is_some(),
        };
        let excluded = self.get("label!");
        self.get("label").iter().all(has_label)
            && (excluded.is_empty() || !excluded.iter().all(has_label))
    }

    /// Whether a name matches the `name` filter. The filter is a regular expression, but only
    /// anchors and the optional leading slash are supported.
    pub fn allows_name(&self, name: &str) -> bool {
        self.allows("name", |pattern| {
            let text = pattern
                .trim_start_matches(['^', '/', '?'])
                .replace('\\', "");
            match (pattern.starts_with(['^', '/']), text.strip_suffix('$')) {
                (true, Some(text)) => name == text,
                (true, None) => name.starts_with(&text),
                (false, Some(text)) => name.ends_with(text),
                (false, None) => name.contains(&text),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filters(filters: Value) -> Filters {
        let mut query = Query::default();
        query.set("filters", filters);
        Query::parse(&query.encode()).filters()
    }

    #[test]
    fn reads_filters_as_lists_and_as_sets() {
        let labels = json!({"a": "1", "b": "x=y"});
        assert!(filters(json!({"label": ["a", "b=x=y"]})).allows_labels(&labels));
        assert!(filters(json!({"label": {"a=1": true}})).allows_labels(&labels));
        assert!(!filters(json!({"label": {"a=1": true, "c": true}})).allows_labels(&labels));
        assert!(!filters(json!({"label!": ["a"]})).allows_labels(&labels));
    }

    #[test]
    fn matches_names_with_anchors() {
        for (pattern, expected) in [
            ("web", true),
            ("^/?shop-web-1$", true),
            ("^web", false),
            ("web$", false),
        ] {
            let allowed = filters(json!({"name": [pattern]})).allows_name("shop-web-1");
            assert_eq!(allowed, expected, "{pattern}");
        }
    }
}
