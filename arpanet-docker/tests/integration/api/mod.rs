//! The Docker API on the overlay, with a scripted engine and with a real one.

mod real;
mod scripted;
mod tls;
