//! The signals that end a command.

use arpanet_core::{Error, ErrorKind, Result};
use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that completes at Ctrl-C, SIGTERM or SIGHUP. After this call, these signals no longer end the process.
pub(crate) fn termination() -> Result<impl Future<Output = ()>> {
    let signals = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ];
    let [Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)] = signals.map(signal) else {
        return Err(Error::new(
            ErrorKind::Internal,
            "could not wait for signals",
        ));
    };
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}
