//! Tests on Debian machines with systemd, Docker and the usual network managers. `.ci/rootfs` builds their root file system.

mod classic;
mod host_network;
mod machine;
mod package;
mod service;
