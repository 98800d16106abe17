//! The settings of a container that only a container engine can apply: its first process, its privileges and its limits.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::ContainerSpec;
use crate::{Error, ErrorKind, Result};

/// The number of files between which an engine divides the log of a container. It deletes the oldest one when the last one is full.
const LOG_FILES: u64 = 3;
const MIN_LOG_BYTES: u64 = 1 << 20;
/// The runtime of an engine needs some threads and files before the container's program starts.
const MIN_PROCESSES: u32 = 8;
const MIN_OPEN_FILES: u32 = 64;
/// The default of the kernel's `fs.nr_open`.
const MAX_OPEN_FILES: u32 = 1 << 20;

const CAPABILITIES: &str = "ALL AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN DAC_OVERRIDE DAC_READ_SEARCH
    FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN NET_BIND_SERVICE NET_BROADCAST NET_RAW
    PERFMON SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT SYS_MODULE SYS_NICE SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE
    SYS_TIME SYS_TTY_CONFIG WAKE_ALARM";
/// The signals with which programs are stopped. Any other one needs its number.
const SIGNALS: &str =
    "ABRT ALRM HUP INT KILL PIPE PWR QUIT RTMIN+3 RTMIN+4 TERM TSTP USR1 USR2 WINCH";

fn is_signal(text: &str) -> bool {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    matches!(text.parse(), Ok(1..=64_u8)) || SIGNALS.split(' ').any(|known| known == name)
}

/// Returns the name of a capability as engines write it, such as `NET_ADMIN` for `cap_net_admin`.
pub(crate) fn capability_name(text: &str) -> String {
    let name = text.to_ascii_uppercase();
    name.strip_prefix("CAP_").unwrap_or(&name).to_owned()
}

/// Returns Docker's `LogConfig` for a log of at most this size.
#[doc(hidden)]
#[must_use]
pub fn docker_log_config(bytes: u64) -> Value {
    let options = [("max-size", bytes / LOG_FILES), ("max-file", LOG_FILES)];
    let options = options.map(|(name, number)| (name, number.to_string()));
    json!({"Type": "json-file", "Config": BTreeMap::from(options)})
}

impl ContainerSpec {
    /// Returns the fields of Docker's request for a container that stand for these settings. A missing setting has no field.
    #[doc(hidden)]
    #[must_use]
    pub fn to_docker_options(&self) -> Value {
        let limit = |bytes: u64| bytes.min(u64::MAX / 4);
        let names = |all: &[String]| Vec::from_iter(all.iter().map(|own| capability_name(own)));
        let sizes = self.tmpfs.iter();
        // Docker's default is `noexec`, with which programs cannot load the libraries that they unpack.
        let tmpfs = sizes.map(|(path, bytes)| (path, format!("exec,size={}", limit(*bytes))));
        let memory_and_swap = self.memory_bytes.zip(self.swap_bytes);
        let files = |count| json!([{"Name": "nofile", "Soft": count, "Hard": count}]);
        // An empty list would select the entrypoint of the image.
        let entrypoint = self.entrypoint.as_ref().map(|words| match words[..] {
            [] => json!([""]),
            _ => json!(words),
        });
        let host = json!({
            "Init": self.init,
            "CapAdd": names(&self.cap_add),
            "CapDrop": names(&self.cap_drop),
            "SecurityOpt": self.no_new_privileges.map(|is_on| [format!("no-new-privileges={is_on}")]),
            "ReadonlyRootfs": self.read_only.then_some(true),
            "Tmpfs": BTreeMap::from_iter(tmpfs),
            "ShmSize": self.shm_bytes.map(limit),
            "PidsLimit": self.max_processes,
            "Ulimits": self.max_open_files.map(files),
            "MemorySwap": memory_and_swap.map(|(memory, swap)| limit(memory) + limit(swap)),
            "LogConfig": self.log_bytes.map(limit).map(docker_log_config),
        });
        without_empty_fields(json!({
            "Entrypoint": entrypoint,
            "StopSignal": self.stop_signal,
            "HostConfig": without_empty_fields(host),
        }))
    }

    /// Whether it has one of these settings.
    pub(crate) fn has_engine_options(&self) -> bool {
        self.swap_bytes.is_some() || self.to_docker_options() != json!({})
    }

    pub(super) fn validate_engine_options(&self) -> Result<()> {
        let invalid = |message: String, hint: &str| {
            Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint))
        };
        let is_known = |name: &&String| {
            CAPABILITIES
                .split_whitespace()
                .any(|known| known == capability_name(name))
        };
        if let Some(name) = self
            .cap_add
            .iter()
            .chain(&self.cap_drop)
            .find(|name| !is_known(name))
        {
            let message = format!(
                "{:?} in cap_add or cap_drop is not a capability",
                Error::sanitize(name)
            );
            return invalid(
                message,
                "use the names of capabilities(7), as in [\"NET_ADMIN\"]",
            );
        }
        if let Some(signal) = self.stop_signal.as_ref().filter(|own| !is_signal(own)) {
            let message = format!(
                "the stop_signal {:?} is not a signal",
                Error::sanitize(signal)
            );
            return invalid(
                message,
                "use a name such as SIGQUIT, or a number from 1 to 64",
            );
        }
        for (path, bytes) in &self.tmpfs {
            if !path.starts_with('/') || path.trim_matches('/').is_empty() || *bytes == 0 {
                let message = format!("the tmpfs {path:?} with {bytes} bytes is invalid");
                return invalid(message, "give it an absolute path other than /, and a size");
            }
        }
        if self.swap_bytes.is_some() && self.memory_bytes.is_none() {
            let message = "swap_bytes has no effect without memory_bytes".to_owned();
            return invalid(message, "set both");
        }
        let minimums = [
            ("shm_bytes", self.shm_bytes, 1),
            ("log_bytes", self.log_bytes, MIN_LOG_BYTES),
            (
                "max_processes",
                self.max_processes.map(u64::from),
                MIN_PROCESSES.into(),
            ),
            (
                "max_open_files",
                self.max_open_files.map(u64::from),
                MIN_OPEN_FILES.into(),
            ),
        ];
        for (field, value, minimum) in minimums {
            if let Some(value) = value.filter(|value| *value < minimum) {
                let hint = format!("the minimum is {minimum}");
                return invalid(format!("{field} cannot be {value}"), &hint);
            }
        }
        match self.max_open_files.filter(|count| *count > MAX_OPEN_FILES) {
            Some(count) => invalid(
                format!("max_open_files cannot be {count}"),
                &format!("the maximum is {MAX_OPEN_FILES}"),
            ),
            None => Ok(()),
        }
    }
}

fn without_empty_fields(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| ![json!(null), json!([]), json!({})].contains(value));
    }
    object
}
