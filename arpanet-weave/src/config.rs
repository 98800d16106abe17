//! Settings of the weave overlay.

use std::path::{Path, PathBuf};

use arpanet_core::{ErrorKind, Result};
use arpanet_router::RouterConfig;
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

use crate::RouterPassword;
use crate::error::backend_error;

/// The minimum of IPv4 (RFC 791).
pub(crate) const MIN_MTU: u16 = 576;

/// How to handle a running weave router that arpanet2 has not launched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ExistingRouter {
    /// The launch fails with an error that describes the router.
    #[default]
    Reject,
    /// The overlay uses the router. arpanet2 only adds and removes its own peers, and `reset` does not stop the router. Other
    /// nodes need this node's announcement, which contains the router's name.
    Use,
}

/// Settings of a [`WeaveOverlay`](crate::WeaveOverlay). Timeouts are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[setters(generate = false, strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct WeaveConfig {
    /// Settings of the router namespace between host, overlay and containers.
    pub router: RouterConfig,
    /// The directory of the launched weave router, with its database, its log, and a record of its process. Created with mode
    /// 0700, and deleted by `reset`.
    pub directory: PathBuf,
    /// The address of weave's HTTP API, as `IP:PORT` or as the path of a Unix socket. Default: `127.0.0.1:6784`. Any program that can
    /// access the API controls the router; a socket is not accessible to other users of the host.
    #[serde(default = "default_http_addr")]
    #[setters(generate, into)]
    pub http_addr: String,
    /// The program `weaver`, which is launched unless a router is already running.
    #[serde(default)]
    pub binary: Option<PathBuf>,
    /// The container image that is used if there is an engine and no `binary`. Default: the image of weave's maintained fork.
    #[serde(default = "default_image")]
    #[setters(generate, into)]
    pub image: String,
    /// How to handle a router that is already running.
    #[serde(default)]
    pub existing_router: ExistingRouter,
    /// The port of weave on the underlay, for TCP and UDP. The next port is also used, for UDP. Default: 6783. Must be the same
    /// on all nodes.
    #[serde(default = "default_port")]
    pub port: u16,
    /// The name of weave's bridge. Default: `weave`.
    #[serde(default = "default_bridge")]
    #[setters(generate, into)]
    pub bridge: String,
    /// The MTU of the overlay, in bytes: 576 to 65,411. Default: the underlay's MTU minus 124, at most 1376, which is weave's
    /// own default. Other nodes must have the same or a larger one.
    #[serde(default)]
    pub mtu: Option<u16>,
    /// Whether weave can use the kernel's Open vSwitch datapath, which is several times as fast. Only the tools of Open vSwitch
    /// can remove it, so `reset` then fails and leaves the device `datapath`. Default: `false`.
    #[serde(default)]
    pub fast_datapath: bool,
    /// Whether weave encrypts packets. Must be the same on all nodes. Default: `true`.
    #[serde(default = "default_encryption")]
    pub encryption: bool,
    /// The password of an existing weave network. Default: derived from the cluster's key.
    #[serde(default)]
    #[setters(generate)]
    pub password: Option<RouterPassword>,
    /// Timeout for a request to weave's API: 100 to 60,000. Default: 3,000.
    #[serde(default = "default_request_timeout_ms")]
    pub request_timeout_ms: u32,
    /// Timeout until a launched router is ready: 1,000 to 120,000. Default: 20,000.
    #[serde(default = "default_launch_timeout_ms")]
    pub launch_timeout_ms: u32,
}

fn default_http_addr() -> String {
    "127.0.0.1:6784".to_owned()
}

fn default_image() -> String {
    "rajchaudhuri/weave:2.9.0".to_owned()
}

const fn default_port() -> u16 {
    6783
}

fn default_bridge() -> String {
    "weave".to_owned()
}

const fn default_encryption() -> bool {
    true
}

const fn default_request_timeout_ms() -> u32 {
    3_000
}

const fn default_launch_timeout_ms() -> u32 {
    20_000
}

impl WeaveConfig {
    /// Creates settings with default values. `directory` is for the files of the weave router.
    #[must_use]
    pub fn new(router: RouterConfig, directory: impl Into<PathBuf>) -> Self {
        Self {
            router,
            directory: directory.into(),
            http_addr: default_http_addr(),
            binary: None,
            image: default_image(),
            existing_router: ExistingRouter::default(),
            port: default_port(),
            bridge: default_bridge(),
            mtu: None,
            fast_datapath: false,
            encryption: true,
            password: None,
            request_timeout_ms: default_request_timeout_ms(),
            launch_timeout_ms: default_launch_timeout_ms(),
        }
    }

    /// Sets the program to launch if no router is running.
    #[must_use]
    pub fn binary(mut self, program: impl AsRef<Path>) -> Self {
        self.binary = Some(program.as_ref().to_owned());
        self
    }

    /// Sets how to handle a router that is already running.
    #[must_use]
    pub const fn existing_router(mut self, existing_router: ExistingRouter) -> Self {
        self.existing_router = existing_router;
        self
    }

    /// Sets the port of weave on the underlay.
    #[must_use]
    pub const fn port(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Sets the MTU of the overlay, in bytes.
    #[must_use]
    pub const fn mtu(mut self, mtu: u16) -> Self {
        self.mtu = Some(mtu);
        self
    }

    /// Sets whether weave can use the kernel's Open vSwitch datapath.
    #[must_use]
    pub const fn fast_datapath(mut self, fast: bool) -> Self {
        self.fast_datapath = fast;
        self
    }

    /// Sets whether weave encrypts packets.
    #[must_use]
    pub const fn encryption(mut self, encryption: bool) -> Self {
        self.encryption = encryption;
        self
    }

    /// Sets the timeout for requests to weave's API, in milliseconds.
    #[must_use]
    pub const fn request_timeout_ms(mut self, limit: u32) -> Self {
        self.request_timeout_ms = limit;
        self
    }

    /// Sets the timeout until a launched router is ready, in milliseconds.
    #[must_use]
    pub const fn launch_timeout_ms(mut self, limit: u32) -> Self {
        self.launch_timeout_ms = limit;
        self
    }

    /// Checks that all values are within their documented ranges.
    pub(crate) fn validate(&self) -> Result<()> {
        let ranges = [
            (
                "mtu",
                self.mtu.map_or(u32::from(MIN_MTU), u32::from),
                MIN_MTU.into(),
                65_411,
            ),
            ("request_timeout_ms", self.request_timeout_ms, 100, 60_000),
            ("launch_timeout_ms", self.launch_timeout_ms, 1_000, 120_000),
        ];
        for (name, value, min, max) in ranges {
            if !(min..=max).contains(&value) {
                let message = format!("{name} is {value}, but must be between {min} and {max}");
                return Err(backend_error(ErrorKind::InvalidInput, message));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_defaults_and_rejects_unknown_fields() {
        let read = |text: &str| serde_json::from_str::<WeaveConfig>(text);
        let minimal = read(r#"{"router": {"undo_log": "/l"}, "directory": "/f"}"#).unwrap();
        assert_eq!(minimal, WeaveConfig::new(RouterConfig::new("/l"), "/f"));
        assert_eq!(
            (minimal.port, minimal.http_addr.as_str()),
            (6783, "127.0.0.1:6784")
        );
        let foreign =
            read(r#"{"router": {"undo_log": "/l"}, "directory": "/f", "existing_router": "use"}"#)
                .unwrap();
        assert_eq!(foreign.existing_router, ExistingRouter::Use);
        assert!(
            read(r#"{"router": {"undo_log": "/l"}, "directory": "/f", "pasword": "x"}"#).is_err()
        );
    }

    #[test]
    fn hides_the_password_in_debug_output() {
        let config =
            WeaveConfig::new(RouterConfig::new("/l"), "/f").password(RouterPassword::new("Apples"));
        assert!(!format!("{config:?}").contains("Apples"));
    }
}
