//! The user and the environment of a command.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{ContainerSpec, Environment};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

use crate::wire::ShimError;

/// `PATH` of a command if the spec does not set it.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A user with its groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) user: Uid,
    pub(super) group: Gid,
    pub(super) groups: Vec<Gid>,
    home: String,
}

impl Credentials {
    /// Creates a user whose only group has the same id.
    fn from_id(id: u32, home: &str) -> Self {
        Self {
            user: Uid::from_raw(id),
            group: Gid::from_raw(id),
            groups: vec![Gid::from_raw(id)],
            home: home.to_owned(),
        }
    }
}

/// Resolves the user of a spec: a name or an id, optionally with `:group`. Without one, the user is root.
///
/// Names are looked up on the host. Ids are those of the container.
pub(super) fn resolve_user(spec: &ContainerSpec) -> Result<Credentials, ShimError> {
    let Some(requested) = &spec.user else {
        return Ok(Credentials::from_id(0, "/root"));
    };
    let (user, group) = match requested.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (requested.as_str(), None),
    };
    let found = match user.parse::<u32>() {
        Ok(id) => User::from_uid(Uid::from_raw(id)),
        Err(_) => User::from_name(user),
    }
    .map_err(|error| {
        ShimError::new(
            ErrorKind::Internal,
            format!("cannot look up users: {error}"),
        )
    })?;
    let mut credentials = match (found, user.parse::<u32>()) {
        (Some(user), _) => {
            let name = CString::new(user.name).unwrap_or_default();
            Credentials {
                user: user.uid,
                group: user.gid,
                groups: getgrouplist(&name, user.gid).unwrap_or_else(|_| vec![user.gid]),
                home: user.dir.to_string_lossy().into_owned(),
            }
        }
        (None, Ok(id)) => Credentials::from_id(id, "/"),
        (None, Err(_)) => {
            let message = format!("there is no user {user} on this host");
            return Err(ShimError::new(ErrorKind::InvalidInput, message));
        }
    };
    if let Some(group) = group {
        let id = match group.parse::<u32>() {
            Ok(id) => Some(Gid::from_raw(id)),
            Err(_) => Group::from_name(group)
                .ok()
                .flatten()
                .map(|group| group.gid),
        };
        let Some(id) = id else {
            let message = format!("there is no group {group} on this host");
            return Err(ShimError::new(ErrorKind::InvalidInput, message));
        };
        credentials.group = id;
        credentials.groups = vec![id];
    }
    Ok(credentials)
}

/// The environment of a command. It does not contain variables of the agent.
pub(super) fn environment(
    spec: &ContainerSpec,
    credentials: &Credentials,
    exec_variables: &Environment,
    has_terminal: bool,
) -> BTreeMap<String, String> {
    let mut environment = BTreeMap::from([
        ("PATH".to_owned(), DEFAULT_PATH.to_owned()),
        ("HOME".to_owned(), credentials.home.clone()),
    ]);
    if let Some(name) = &spec.name {
        environment.insert("HOSTNAME".to_owned(), name.to_string());
    }
    if has_terminal {
        environment.insert("TERM".to_owned(), "xterm".to_owned());
    }
    environment.extend(spec.env.0.clone());
    environment.extend(exec_variables.0.clone());
    environment
}

/// Returns the exit code of a command that cannot be started, and an error message. Like in a shell, the code is 127 if the command was
/// not found, and 126 otherwise.
pub(super) fn start_failure(command: &[String], error: &io::Error) -> (i32, String) {
    let code = if error.kind() == io::ErrorKind::NotFound {
        127
    } else {
        126
    };
    let name = command.first().map_or("", String::as_str);
    let mut message = format!("cannot start the command {name:?}: {error}");
    if error.kind() == io::ErrorKind::PermissionDenied {
        message += " (the container's root is an ordinary user of the host, so all users must have access to the file and its directories)";
    }
    (code, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(user: &str) -> Result<Credentials, ShimError> {
        let mut spec = ContainerSpec::command(["true"]);
        spec.user = Some(user.to_owned());
        resolve_user(&spec)
    }

    #[test]
    fn resolves_users_by_name_and_number() {
        let root = resolve("root").unwrap();
        assert!(root.user.is_root());
        assert_eq!(resolve("0").unwrap(), root);
        let unknown = resolve("54321").unwrap();
        assert_eq!(unknown.user.as_raw(), 54321);
        assert_eq!(unknown.groups, [Gid::from_raw(54321)]);
        assert_eq!(resolve("0:7").unwrap().groups, [Gid::from_raw(7)]);
        for unknown in ["no-such-user", "0:no-such-group"] {
            assert_eq!(resolve(unknown).unwrap_err().kind, ErrorKind::InvalidInput);
        }
    }

    #[test]
    fn exec_variables_override_those_of_the_container() {
        let spec = ContainerSpec::command(["true"])
            .named("w1".parse().unwrap())
            .env("PATH", "/mine")
            .env("A", "1");
        let variables = Environment(BTreeMap::from([("A".to_owned(), "2".to_owned())]));
        let root = resolve_user(&spec).unwrap();
        let environment = environment(&spec, &root, &variables, false);
        assert_eq!(environment["PATH"], "/mine");
        assert_eq!(environment["A"], "2");
        assert_eq!(environment["HOSTNAME"], "w1");
        assert!(!environment.contains_key("TERM"));
    }
}
