//! The command line of `arpanet2`.
//!
//! [`main`] parses the arguments and runs a command. There is one module per command in `commands`. Most of them send requests to
//! the agent by `arpanet-client`. The agent itself is a process of this program that runs `arpanet-node`; `launch` starts it.
//!
//! The library exists for the benchmark, which prints its results with [`output`] and [`error_output`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod args;
mod commands;
mod docker_login;
pub mod error_output;
mod help;
mod launch;
mod layer_progress;
mod log_file;
pub mod output;
mod password;
mod systemd_unit;

use std::process::ExitCode;

use arpanet_core::roster::Role;
use arpanet_core::{Error, ErrorKind, Result};

use crate::args::{Cli, Command};
use crate::commands::CommandContext;

/// Runs the command in the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    let code = match help::parse() {
        Err(error) => {
            let is_json = std::env::args_os().any(|argument| argument == "--json");
            error_output::print_usage_error(&error, is_json)
        }
        Ok(cli) => {
            let is_json = cli.global.json;
            password::hide_password_argument(&cli);
            match dispatch(cli) {
                Ok(code) => return code,
                Err(error) => error_output::print_error(&error, is_json),
            }
        }
    };
    // Finds the command also if its arguments are invalid.
    let matches = help::command().ignore_errors(true).try_get_matches();
    match matches.unwrap_or_default().subcommand_name() {
        Some("exec") if code != ExitCode::SUCCESS => commands::exec::ERROR_EXIT_CODE.into(),
        _ => code,
    }
}

/// Runs a command. Those that create namespaces, replace this process or need their own async runtime run without one.
fn dispatch(cli: Cli) -> Result<ExitCode> {
    // These run without the settings of the host.
    match cli.command {
        Command::HostSupervisor(hidden) => {
            return Ok(arpanet_lab::host_supervisor::main(hidden.args));
        }
        Command::Shim(hidden) => return Ok(arpanet_process::shim::main(hidden.args)),
        Command::PluginProxy(hidden) => {
            return block_on(arpanet_node::run_plugin_proxy(&hidden.args))
                .map(|()| ExitCode::SUCCESS);
        }
        Command::Demo => commands::demo::become_root()?,
        _ => {}
    }
    let context = CommandContext::new(cli.global)?;
    match cli.command {
        Command::Boot(args) => commands::boot::run(&context, args),
        Command::Server(args) => commands::join::run(&context, args, Role::Server),
        Command::Client(args) => commands::join::run(&context, args, Role::Client),
        Command::Start(args) => commands::start::run(&context, &args),
        Command::Docker(args) => commands::docker::run(&context, &args),
        Command::Addr(args) => commands::addr::run(&context, &args),
        Command::Completions(args) => commands::completions::run(&args),
        Command::Hello(args) => commands::hello::serve(&args),
        Command::Man(args) => commands::man::run(&args),
        Command::Agent { foreground } => return commands::agent::run(&context, foreground),
        command => return block_on(dispatch_async(&context, command)),
    }
    .map(|()| ExitCode::SUCCESS)
}

async fn dispatch_async(context: &CommandContext, command: Command) -> Result<ExitCode> {
    match command {
        Command::Setup(args) => return commands::setup::run(context, &args).await,
        Command::Stop => commands::stop::run(context).await,
        Command::Reset => commands::reset::run(context).await,
        Command::Status => commands::status::run(context).await,
        Command::Doctor => return commands::doctor::run(context).await,
        Command::Nodes => commands::nodes::run(context).await,
        Command::Services => commands::services::run(context).await,
        Command::Networks(args) => commands::networks::run(context, args).await,
        Command::Resolve(args) => commands::resolve::run(context, &args).await,
        Command::Why(args) => commands::why::run(context, args).await,
        Command::Register(args) => commands::register::run(context, args).await,
        Command::Deregister(args) => commands::deregister::run(context, &args).await,
        Command::Run(args) => commands::run::run(context, *args).await,
        Command::Pull(args) => commands::pull::run(context, args).await,
        Command::Ps => commands::ps::run(context).await,
        Command::Logs(args) => commands::logs::run(context, &args).await,
        Command::Exec(args) => return commands::exec::run(context, args).await,
        Command::Rm(args) => commands::rm::run(context, &args).await,
        Command::Attach(args) => commands::attach::run(context, &args).await,
        Command::Detach(args) => commands::detach::run(context, &args).await,
        Command::Expose(args) => commands::expose::run(context, &args).await,
        Command::Hide(args) => commands::hide::run(context, &args).await,
        Command::Forget(args) => commands::forget::run(context, &args).await,
        Command::Rekey => commands::rekey::run(context).await,
        Command::Passwd(args) => commands::passwd::run(context, args).await,
        Command::Drain(args) => commands::drain::drain(context, &args).await,
        Command::Undrain(args) => commands::drain::undrain(context, &args).await,
        Command::Consul(args) => return commands::consul::run(context, &args).await,
        Command::Kv(args) => return commands::kv::run(context, args).await,
        Command::Demo => commands::demo::run(context).await,
        Command::Fetch(args) => commands::hello::fetch(&args).await,
        Command::Lab(args) => return commands::lab::run(context, args).await,
        _ => {
            let message = "this command must not run in an async runtime";
            Err(Error::new(ErrorKind::Internal, message))
        }
    }
    .map(|()| ExitCode::SUCCESS)
}

fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| {
            let message = "could not start an async runtime";
            Error::new(ErrorKind::Internal, message).with_source(source)
        })?;
    let result = runtime.block_on(command);
    // Does not wait for a thread that reads from standard input.
    runtime.shutdown_background();
    result
}
