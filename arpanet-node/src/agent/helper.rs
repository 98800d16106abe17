//! The entry point of the helper processes.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use arpanet_core::Result;

use crate::docker::network_driver::run_plugin_proxy;
use crate::process::helper_program::IS_ENTRY_POINT_FIRST;

/// Runs a helper process of a [`Node`](crate::Node) and exits, if the first argument of this program is `shim` or `plugin-proxy`.
/// Otherwise it returns, and nodes start their helpers from this program.
///
/// Call it first in `main`, before any thread or async runtime exists:
///
/// ```
/// fn main() {
///     arpanet_node::run_helper();
///     serve();
/// }
///
/// #[tokio::main]
/// async fn serve() {}
/// ```
pub fn run_helper() {
    let mut arguments = std::env::args_os().skip(1);
    let command = arguments.next().unwrap_or_default();
    let code = match command.to_str() {
        Some("shim") => arpanet_process::shim::main(arguments.collect()),
        Some("plugin-proxy") => run_proxy(&Vec::from_iter(arguments)),
        _ => {
            IS_ENTRY_POINT_FIRST.get_or_init(|| tokio::runtime::Handle::try_current().is_err());
            return;
        }
    };
    std::process::exit(i32::from(code != ExitCode::SUCCESS));
}

fn run_proxy(arguments: &[OsString]) -> ExitCode {
    let run = || -> Result<(), Box<dyn std::error::Error>> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Ok(runtime
            .enable_all()
            .build()?
            .block_on(run_plugin_proxy(arguments))?)
    };
    let report = |error| writeln!(std::io::stderr(), "error: {error}");
    run()
        .map_err(report)
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
