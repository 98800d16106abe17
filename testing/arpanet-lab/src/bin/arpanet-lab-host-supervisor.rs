//! The host supervisor for the tests of this crate. Other programs act as their own host supervisors.

use std::process::ExitCode;

fn main() -> ExitCode {
    arpanet_lab::host_supervisor::main(std::env::args_os().skip(1).collect())
}
