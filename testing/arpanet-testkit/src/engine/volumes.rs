//! The volumes of the fake engine.

use serde_json::{Value, json};

use super::routes::{Request, text};
use super::{DATA_ROOT, EngineState, Outcome};

pub(super) fn is_anonymous(name: &str) -> bool {
    name.len() == 64
}

impl EngineState {
    pub(super) fn route_volumes(
        &mut self,
        method: &str,
        path: &[&str],
        request: &Request,
    ) -> Outcome {
        let missing = |name: &str| (404, format!("get {name}: no such volume"));
        match (method, path) {
            ("GET", []) => {
                let listed = self.volumes.iter().filter(|(name, volume)| {
                    // The endpoint replaces special characters by dots.
                    let plain = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), ".");
                    request.allows("name", |pattern| {
                        plain.contains(pattern) || name.contains(pattern)
                    }) && request.allows("dangling", |_| !self.is_used(name))
                        && request.allows_labels(&volume["Labels"])
                });
                Ok((
                    200,
                    json!({"Volumes": Value::from_iter(listed.map(|it| it.1.clone()))}),
                ))
            }
            ("POST", ["create"]) => Ok((201, self.create_volume(&request.body))),
            ("POST", ["prune"]) if self.version < 42 && request.filters.contains_key("all") => {
                Err((400, "invalid filter 'all'".to_owned()))
            }
            ("POST", ["prune"]) => {
                let with_named = request.version < 42 || request.filters.contains_key("all");
                let unused = self.volumes.iter().filter(|(name, volume)| {
                    (with_named || is_anonymous(name))
                        && !self.is_used(name)
                        && volume["Options"].as_object().is_none_or(|it| it.is_empty())
                        && request.allows_labels(&volume["Labels"])
                });
                let names = Vec::from_iter(unused.map(|it| it.0.clone()));
                names.iter().for_each(|name| self.remove_volume(name));
                Ok((200, json!({"VolumesDeleted": names, "SpaceReclaimed": 0})))
            }
            ("GET", [name]) => Ok((
                200,
                self.volumes
                    .get(*name)
                    .ok_or_else(|| missing(name))?
                    .clone(),
            )),
            ("DELETE", [name]) if self.is_used(name) => {
                Err((409, format!("remove {name}: volume is in use")))
            }
            ("DELETE", [name]) if self.busy_volume.as_deref() == Some(name) => {
                Err((500, format!("remove {name}: device or resource busy")))
            }
            ("DELETE", [name]) if self.volumes.contains_key(*name) => {
                self.remove_volume(name);
                Ok((204, Value::Null))
            }
            ("DELETE", [name]) => Err(missing(name)),
            _ => Err((
                501,
                format!("the fake engine lacks {method} /volumes/{path:?}"),
            )),
        }
    }

    pub(super) fn is_used(&self, volume: &str) -> bool {
        (self.containers.values()).any(|container| container.sources().any(|it| it == volume))
    }

    /// Returns the existing volume if there is one.
    pub(super) fn create_volume(&mut self, body: &Value) -> Value {
        let name = match text(&body["Name"]) {
            "" => self.new_id(),
            name => name.to_owned(),
        };
        if !self.volumes.contains_key(&name) {
            let mut volume = json!({"Name": name, "Driver": "local", "Scope": "local", "Labels": body["Labels"], "Options": body["DriverOpts"]});
            if let Some(root) = &self.root {
                let path = format!("{DATA_ROOT}/volumes/{name}/_data");
                std::fs::create_dir_all(root.join(&path[1..])).unwrap();
                volume["Mountpoint"] = path.into();
            }
            self.volumes.insert(name.clone(), volume);
            self.emit("volume", "create", &name, &json!({}));
        }
        self.volumes[&name].clone()
    }

    pub(super) fn remove_volume(&mut self, name: &str) {
        self.volumes.remove(name);
        self.volume_bytes.remove(name);
        if let Some(root) = &self.root {
            let _ =
                std::fs::remove_dir_all(root.join(format!("{}/volumes/{name}", &DATA_ROOT[1..])));
        }
        if self
            .content
            .remove(name)
            .is_some_and(|lines| !lines.is_empty())
        {
            self.removed_data.push(name.to_owned());
        }
        self.emit("volume", "destroy", name, &json!({}));
    }
}
