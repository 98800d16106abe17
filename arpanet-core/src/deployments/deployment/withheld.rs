//! Keeps a spec that was read without its secrets from deploying empty values.
//!
//! A label lists the missing values, because clients of earlier releases reject unknown fields of a spec, but pass labels on.

use super::ServiceSpec;
use crate::{Error, ErrorKind, Result};

const CADDY: &str = "the field caddy";

impl ServiceSpec {
    /// The label that lists the values which [`without_secrets`](Self::without_secrets) has removed. No container gets it, and comparisons ignore it.
    pub const WITHHELD_LABEL: &str = "arpanet.withheld";

    /// Empties the values of its variables, the contents of its files and its directives for Caddy.
    ///
    /// The result is [invalid](Self::validate) while one of these is present and still empty. To deploy an empty value on purpose, remove
    /// the [label](Self::WITHHELD_LABEL).
    #[must_use]
    pub fn without_secrets(mut self) -> Self {
        let withheld = self.secrets(false);
        if !withheld.is_empty() {
            let list = serde_json::json!(withheld).to_string();
            self.container
                .labels
                .insert(Self::WITHHELD_LABEL.to_owned(), list);
        }
        self.container.env.0.values_mut().for_each(String::clear);
        self.files.iter_mut().for_each(|file| file.content.clear());
        self.caddy.iter_mut().for_each(String::clear);
        self
    }

    /// Describes the secrets that are empty, or those that are not.
    fn secrets(&self, are_empty: bool) -> Vec<String> {
        let variables = self.container.env.0.iter();
        let variables =
            variables.map(|(name, value)| (format!("the variable {name}"), value.is_empty()));
        let files = (self.files.iter())
            .map(|file| (format!("the file {}", file.path), file.content.is_empty()));
        let caddy = self
            .caddy
            .iter()
            .map(|text| (CADDY.to_owned(), text.is_empty()));
        let all = variables.chain(files).chain(caddy);
        all.filter_map(|(name, is_empty)| (is_empty == are_empty).then_some(name))
            .collect()
    }

    pub(super) fn validate_withheld(&self) -> Result<()> {
        let (name, label) = (&self.name, Self::WITHHELD_LABEL);
        let Some(list) = self.container.labels.get(label) else {
            return Ok(());
        };
        // A damaged list protects all values.
        let withheld = serde_json::from_str::<Vec<String>>(list).ok();
        let mut empty = self.secrets(true).into_iter();
        let Some(first) = empty.find(|own| withheld.iter().all(|all| all.contains(own))) else {
            return Ok(());
        };
        let first = Error::sanitize(&first);
        let message =
            format!("{first} of {name} is empty, because the spec was read without its secrets");
        Err(
            Error::new(ErrorKind::InvalidInput, message).with_hint(format!(
                "read the spec with secrets=true; to deploy empty values, remove the label {label}"
            )),
        )
    }
}

impl PartialEq for ServiceSpec {
    fn eq(&self, other: &Self) -> bool {
        let comparable = |spec: &Self| {
            let mut spec = spec.clone();
            spec.container.labels.remove(Self::WITHHELD_LABEL);
            serde_json::to_value(spec).ok()
        };
        comparable(self) == comparable(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::ContainerSpec;

    #[test]
    fn a_spec_is_valid_again_when_it_has_all_its_values() {
        let container = ContainerSpec::image("web:1")
            .env("KEY", "Apples")
            .env("BLANK", "");
        let complete = ServiceSpec::new("shop/web", container).untrusted(true);
        let mut spec = complete.clone().file("/key", "Pears").without_secrets();
        let mistake = |spec: &ServiceSpec| spec.validate().unwrap_err().to_string();
        assert!(mistake(&spec).starts_with("the variable KEY of shop/web is empty"));
        spec.container = spec.container.env("KEY", "Apples");
        assert!(mistake(&spec).starts_with("the file /key of shop/web is empty"));
        spec.files.clear();
        spec.validate().unwrap();
        assert_eq!(spec, complete);
        assert_ne!(spec, complete.without_secrets());
    }
}
