//! Kernel parameters of a network namespace (`/proc/sys/net`).

use std::fs;
use std::path::PathBuf;

use arpanet_core::{ErrorKind, Result};

use crate::Namespace;
use crate::error::{IoContext, backend_error, system_error};

impl Namespace {
    /// Reads a parameter, such as `net.ipv4.ip_forward`. Slashes can replace the dots, for names of links that contain dots.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the parameter does not exist in this namespace.
    pub fn sysctl(&self, name: &str) -> Result<String> {
        let path = sysctl_path(name)?;
        let text = self.run(|| fs::read_to_string(path))?;
        let text = text
            .map_err(|error| system_error("read a sysctl", format!("can't read {name}"), error))?;
        Ok(text.trim_end().to_owned())
    }

    /// Writes a parameter.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the parameter does not exist, [`ErrorKind::InvalidInput`] if the kernel rejects the value,
    /// [`ErrorKind::PermissionDenied`] if `/proc/sys` is read-only, as in containers.
    pub fn set_sysctl(&self, name: &str, value: &str) -> Result<()> {
        self.set_sysctls(&[(name, value)])
    }

    /// Writes several parameters in order, and enters the namespace only once.
    ///
    /// # Errors
    /// Same as [`set_sysctl`](Self::set_sysctl). Parameters before the failing one have been written.
    pub fn set_sysctls(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.run(|| {
            for (name, value) in settings {
                fs::write(sysctl_path(name)?, value)
                    .context("write a sysctl", format!("can't set {name} to {value}"))?;
            }
            Ok(())
        })?
    }
}

/// Returns the file of a parameter. Rejects parameters outside of `net`, which belong to the whole host.
fn sysctl_path(name: &str) -> Result<PathBuf> {
    let relative = if name.contains('/') {
        name.to_owned()
    } else {
        name.replace('.', "/")
    };
    if !relative.starts_with("net/")
        || relative
            .split('/')
            .any(|part| part.is_empty() || part == "..")
    {
        let message = format!("{name} is not a parameter of a network namespace");
        return Err(backend_error(
            "find a sysctl",
            ErrorKind::InvalidInput,
            message,
        ));
    }
    Ok(PathBuf::from("/proc/sys").join(relative))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_settings_outside_of_net() {
        assert_eq!(
            sysctl_path("net.ipv4.ip_forward").unwrap(),
            PathBuf::from("/proc/sys/net/ipv4/ip_forward")
        );
        assert_eq!(
            sysctl_path("net/ipv4/conf/a.1/mtu").unwrap(),
            PathBuf::from("/proc/sys/net/ipv4/conf/a.1/mtu")
        );
        for bad in ["kernel.hostname", "net/../kernel/hostname", "net//x", ""] {
            assert!(sysctl_path(bad).is_err(), "{bad}");
        }
    }
}
