//! The services of a node for its Docker engine.

pub(crate) mod api;
pub(crate) mod certificates;
mod confinement;

pub(crate) mod endpoint;
mod endpoint_socket;
mod endpoint_threads;
pub(crate) mod network_driver;
pub(crate) mod observer;
mod own_address;
mod published_ports;
pub(crate) mod tls_port;
