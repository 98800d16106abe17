//! Runs a command in a virtual machine: `cargo run -p arpanet-lab --example vm -- KERNEL [MODULE,…] PROGRAM ARGS`. `.ci/kernel`
//! prints the path for KERNEL. The exit code is that of the command.

#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::process::ExitCode;
use std::time::Duration;

use arpanet_lab::TestVm;

const TIME_LIMIT: Duration = Duration::from_secs(300);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kernel, modules, program, ..] = arguments.as_slice() else {
        eprintln!("usage: vm KERNEL MODULE,… PROGRAM ARGS");
        return ExitCode::from(2);
    };
    let modules = modules.split(',').filter(|name| !name.is_empty());
    let vm = TestVm::new(kernel)
        .modules(modules)
        .program("/usr/sbin/ip")
        .program(program);
    match vm.run(&arguments[2..], TIME_LIMIT).await {
        Ok(result) => {
            print!("{}", result.output);
            eprint!("{}", result.console);
            eprintln!("{:?} after {:?}", result.exit_code, result.elapsed);
            let code = result.exit_code.and_then(|code| u8::try_from(code).ok());
            ExitCode::from(code.unwrap_or(255))
        }
        Err(error) => {
            eprintln!("{error}: {:?}", std::error::Error::source(&error));
            ExitCode::FAILURE
        }
    }
}
