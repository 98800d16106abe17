//! Functions for fuzz targets, which are also run by the tests of this crate.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use crate::wire::{ShimError, ShimRequest, ShimResponse, receive, send};

/// Parses any bytes as frames of a shim's socket, and checks that encoding them returns the same bytes.
pub fn frames(mut bytes: &[u8]) {
    loop {
        let start = bytes;
        let Ok(Some(frame)) = poll_once(receive(&mut bytes)) else {
            return;
        };
        let _ = frame.parse::<ShimRequest>();
        let _ = frame.parse::<ShimResponse>();
        let _ = frame.parse::<ShimError>();
        let mut encoded = Vec::new();
        poll_once(send(&mut encoded, &frame)).unwrap();
        assert_eq!(encoded, start[..start.len() - bytes.len()]);
    }
}

/// Returns the result of a future that never waits.
fn poll_once<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the future waits"),
    }
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn parses_or_rejects_any_bytes() {
        check_inputs(seed_directory("process_frames"), 10_000, super::frames);
    }
}
