#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod container;
mod details;
mod feed;
mod files;
mod output;
mod routes;
mod server;

pub use self::server::UiServer;
