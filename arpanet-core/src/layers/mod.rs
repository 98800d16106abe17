//! The three traits that backends implement: [`overlay`], [`discovery`] and [`runtime`]. The other modules belong to one of them.

pub mod overlay;
pub mod transport;

pub mod discovery;
pub mod kv;

pub mod health;
pub mod label;
pub mod runtime;
