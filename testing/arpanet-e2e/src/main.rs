//! Creates the hosts of the tests, and runs commands on them. `arpanet2` can do the same, but takes seven times as long to start.

use std::process::ExitCode;

fn main() -> ExitCode {
    arpanet_lab::host_supervisor::main(std::env::args_os().skip(1).collect())
}
