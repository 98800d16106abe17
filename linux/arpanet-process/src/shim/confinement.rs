//! Restricts the commands of a container, so that they have no more privileges on the host than an ordinary user.
//!
//! A container has a user namespace, and a network namespace that belongs to it. The container's init process stays in the agent's
//! user namespace. Therefore the container's mounts and process ids belong to the agent, and commands cannot change them. Commands
//! enter the container's user namespace before they are executed.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{SFlag, fstat, major};
use nix::unistd::{Gid, Uid, fchown, setgid, setgroups, setuid};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs};

use super::child;
use super::launch::CURRENT_PROGRAM;
use super::user::Credentials;
use crate::id_map::IdMap;

/// The capabilities that Docker grants by default.
const CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::MKNOD)
    .union(CapabilitySet::AUDIT_WRITE)
    .union(CapabilitySet::SETFCAP);

/// Major device numbers of pseudo-terminals (Documentation/admin-guide/devices.txt).
const PTY_MAJORS: std::ops::RangeInclusive<u64> = 136..=143;

/// Creates a user namespace with these ids, and returns a network namespace that belongs to it.
pub(super) fn create_network_namespace(shim_args: &[OsString], id_map: &IdMap) -> io::Result<File> {
    let mut command = Command::new(CURRENT_PROGRAM);
    command
        .args(shim_args)
        .arg("hold-namespaces")
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut holder = child::spawn_in_user_namespace(command)?;
    let process = format!("/proc/{}", holder.id());
    let namespace = fs::write(format!("{process}/uid_map"), &id_map.maps[0])
        .and_then(|()| fs::write(format!("{process}/gid_map"), &id_map.maps[1]))
        .and_then(|()| File::open(format!("{process}/ns/net")));
    // The process exits at the end of its input.
    drop(holder.stdin.take());
    holder.wait()?;
    namespace
}

/// Keeps the namespaces of the calling process open until the end of its standard input.
pub(super) fn hold_namespaces() -> io::Result<()> {
    io::stdin().read_to_end(&mut Vec::new()).map(drop)
}

/// Moves commands into a container's user namespace, and drops their privileges.
#[derive(Debug)]
pub(super) struct Confinement {
    user_namespace: File,
    id_map: IdMap,
    /// Whether groups can be changed. The kernel forbids it if an ordinary user created the namespace (`/proc/PID/setgroups`).
    may_set_groups: bool,
}

impl Confinement {
    /// Creates the confinement for a container with this network namespace.
    pub(super) fn for_network(network: &File, id_map: IdMap) -> io::Result<Self> {
        Ok(Self {
            user_namespace: child::owning_user_namespace(network)?,
            id_map,
            may_set_groups: fs::read_to_string("/proc/self/setgroups")?.trim() != "deny",
        })
    }

    /// Changes the owner of a pipe or terminal to the container's user, who could not open `/dev/stdout` otherwise. Other streams,
    /// such as `/dev/null`, belong to the host and keep their owner.
    pub(super) fn chown_stream(&self, stream: BorrowedFd<'_>, owner: &Credentials) {
        let belongs_to_container = fstat(stream).is_ok_and(|stat| {
            let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
            kind == SFlag::S_IFIFO
                || kind == SFlag::S_IFCHR && PTY_MAJORS.contains(&major(stat.st_rdev))
        });
        if belongs_to_container {
            let user = Uid::from_raw(self.id_map.to_host(owner.user.as_raw()));
            let group = Gid::from_raw(self.id_map.to_host(owner.group.as_raw()));
            // If this fails, the command can still use the open stream.
            let _ = fchown(stream, Some(user), Some(group));
        }
    }

    /// Confines the calling process. Must be called between fork and exec, because it only makes system calls.
    pub(super) fn enter(&self, credentials: &Credentials) -> io::Result<()> {
        setns(self.user_namespace.as_fd(), CloneFlags::CLONE_NEWUSER)?;
        for number in 0..u64::BITS {
            let capability = CapabilitySet::from_bits_retain(1 << number);
            if CAPABILITIES.contains(capability) {
                continue;
            }
            match remove_capability_from_bounding_set(capability) {
                // The kernel has no further capabilities.
                Err(rustix::io::Errno::INVAL) => break,
                result => result?,
            }
        }
        if self.may_set_groups {
            setgroups(&credentials.groups)?;
        }
        setgid(credentials.group)?;
        setuid(credentials.user)?;
        Ok(set_no_new_privs(true)?)
    }
}
