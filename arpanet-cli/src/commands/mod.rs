//! The commands, one module per command or subject.

pub(crate) mod agent;
pub(crate) mod consul;
pub(crate) mod containers;
pub(crate) mod demo;
pub(crate) mod docker;
pub(crate) mod doctor;
pub(crate) mod exec;
pub(crate) mod hello;
pub(crate) mod keys;
pub(crate) mod kv;
pub(crate) mod lab;
pub(crate) mod logs;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod pull;
pub(crate) mod run;
pub(crate) mod services;
pub(crate) mod setup;
pub(crate) mod start;
pub(crate) mod status;
pub(crate) mod stop;
pub(crate) mod upgrade;
pub(crate) mod why;
