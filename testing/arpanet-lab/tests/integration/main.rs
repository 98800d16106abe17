//! Tests of simulated hosts, Docker engines and virtual machines.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod engine;
mod lab;
mod vm;
