//! The command line of `arpanet2`.
//!
//! [`main`] parses the arguments and runs a command. The commands are in `commands`. Most of them send requests to
//! the agent by `arpanet-client`. The agent itself is a process of this program that runs `arpanet-node`; `launch` starts it.
//!
//! The library exists for the benchmark, which shares [`output`], [`error_output`] and [`block_on`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod applications;
mod args;
mod commands;
mod confirmation;
mod container_lookup;
mod context;
mod deploy_progress;
mod docker_login;
mod endpoint;
mod env_file;
pub mod error_output;
mod help;
mod launch;
mod layer_progress;
mod log_file;
mod migration;
mod node_lookup;
mod node_name;
pub mod output;
mod password;
mod password_argument;
#[cfg(test)]
mod released;
mod remote;
mod service;
mod service_lookup;
mod signals;
mod text_file;
mod units;
mod unknown_command;

use std::process::ExitCode;

use arpanet_core::roster::Role;
use arpanet_core::{Error, ErrorKind, Result};

use crate::args::{Cli, Command};
use crate::context::CommandContext;

/// Runs the command in the arguments of this process.
pub fn main() -> ExitCode {
    // Each start of a node waits for this helper, and building the parser takes milliseconds.
    if std::env::args_os()
        .nth(1)
        .is_some_and(|it| it == "plugin-proxy")
    {
        arpanet_node::run_helper();
    }
    let code = match help::parse() {
        Err(error) => {
            let is_json = std::env::args_os().any(|argument| argument == "--json");
            if let Some(explanation) = unknown_command::explain(std::env::args_os()) {
                error_output::print_error(&explanation, is_json)
            } else {
                let help = unknown_command::help(std::env::args_os());
                error_output::print_usage_error(&help.unwrap_or(error), is_json)
            }
        }
        Ok(cli) => {
            let is_json = cli.global.json;
            password_argument::hide_password_argument(&cli);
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
        Command::DetachHelpers => return service::detach_helpers().map(|()| ExitCode::SUCCESS),
        Command::Demo { .. } => commands::demo::become_root()?,
        _ => {}
    }
    let context = CommandContext::new(cli.global)?;
    match cli.command {
        Command::Boot(args) => commands::start::boot(&context, args),
        Command::Server(args) => commands::start::join(&context, args, Role::Server),
        Command::Client(args) => commands::start::join(&context, args, Role::Client),
        Command::Rejoin(args) => commands::rejoin::run(&context, &args),
        Command::Start(args) => commands::resume::run(&context, &args),
        Command::State(args) => commands::state::run(&context, &args),
        Command::Docker(args) => commands::docker::run(&context, &args),
        Command::Completions { shell } => help::print_completions(shell),
        Command::Man { out } => help::print_manual(out.as_deref()),
        Command::Agent { foreground } => return commands::agent::run(&context, foreground),
        command => return block_on(dispatch_async(&context, command)),
    }
    .map(|()| ExitCode::SUCCESS)
}

async fn dispatch_async(context: &CommandContext, command: Command) -> Result<ExitCode> {
    match command {
        Command::Setup(args) => return commands::setup::run(context, &args).await,
        Command::AddHost(args) => commands::add_host::run(context, args).await,
        Command::Stop => commands::stop::stop(context).await,
        Command::Reset { yes, keep_backups } => {
            commands::stop::reset(context, yes, keep_backups).await
        }
        Command::Upgrade(args) => commands::upgrade::run(context, &args).await,
        Command::Status(args) => return commands::status::run(context, &args).await,
        Command::Doctor => return commands::doctor::run(context).await,
        Command::Ui(args) => commands::ui::run(context, &args).await,
        Command::Nodes => commands::nodes::list(context).await,
        Command::Events(args) => commands::events::run(context, &args).await,
        Command::Label(args) => commands::label::run(context, args).await,
        Command::Services(args) => commands::services::list(context, &args).await,
        Command::Top { name } => commands::top::run(context, name.as_deref()).await,
        Command::History { name } => commands::history::run(context, &name)
            .await
            .map_err(error_output::with_command_hint),
        Command::Rollback(args) => commands::rollback::run(context, &args)
            .await
            .map_err(error_output::with_command_hint),
        Command::Scale(args) => commands::scale::run(context, &args)
            .await
            .map_err(error_output::with_command_hint),
        Command::Networks(args) => commands::networks::run(context, args).await,
        Command::Ingress => commands::ingress::run(context).await,
        Command::Alerts(args) => commands::alerts::run(context, args).await,
        Command::Backups(args) => commands::backups::run(context, args).await,
        Command::Jobs(args) => return commands::jobs::run(context, args).await,
        Command::Https(args) => commands::https::run(context, args).await,
        Command::Resolve { name } => commands::services::resolve(context, &name).await,
        Command::Why(args) => commands::why::run(context, args).await,
        Command::Register(args) => commands::services::register(context, args).await,
        Command::Deregister { id } => context.client()?.deregister(&id).await,
        Command::Run(args) => commands::run::run(context, *args).await,
        Command::Pull { image, node } => commands::pull::run(context, image, node).await,
        Command::Push { image, nodes } => commands::push::run(context, &image, &nodes).await,
        Command::Ps(args) => commands::containers::ps(context, &args).await,
        Command::Logs(args) => commands::logs::run(context, &args)
            .await
            .map_err(error_output::with_command_hint),
        Command::Exec(args) => return commands::exec::run(context, args).await,
        Command::Rm(args) => commands::containers::rm(context, &args).await,
        Command::Attach(args) => commands::containers::attach(context, &args).await,
        Command::Detach(args) => commands::containers::detach(context, &args).await,
        Command::Expose { subnet } => context.client()?.expose(subnet).await,
        Command::Hide { subnet } => context.client()?.hide(subnet).await,
        Command::Addr { node } => commands::addr::run(context, &node).await,
        Command::Forget(args) => commands::forget::run(context, &args).await,
        Command::Promote(args) => commands::roles::promote(context, &args).await,
        Command::Demote { node } => commands::roles::demote(context, &node).await,
        Command::Rekey => commands::keys::rekey(context).await,
        Command::Token(args) => commands::token::run(context, args).await,
        Command::Passwd(args) => commands::keys::passwd(context, args).await,
        Command::Drain(args) => commands::drain::run(context, args).await,
        Command::Undrain { node } => commands::drain::undrain(context, &node).await,
        Command::Move(args) => commands::moves::run(context, args).await,
        Command::Rebalance { dry_run } => commands::moves::rebalance(context, dry_run).await,
        Command::Failover(args) => commands::failover::run(context, args).await,
        Command::Volume(args) => commands::volume::run(context, args).await,
        Command::Consul(args) => return commands::consul::run(context, &args).await,
        Command::Kv(args) => return commands::kv::run(context, args).await,
        Command::Demo { ui } => commands::demo::run(context, ui).await,
        Command::Fetch { url } => commands::hello::fetch(&url).await,
        Command::Hello { port } => commands::hello::serve(port).await,
        Command::Lab(args) => return commands::lab::run(context, args).await,
        _ => {
            let message = "this command must not run in an async runtime";
            Err(Error::new(ErrorKind::Internal, message))
        }
    }
    .map(|()| ExitCode::SUCCESS)
}

/// Runs a command in a new async runtime with one thread, and returns its result.
pub fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|source| {
            let message = "could not start an async runtime";
            Error::new(ErrorKind::Internal, message).with_source(source)
        })?;
    let result = runtime.block_on(command);
    // Does not wait for blocked threads, such as one that reads from standard input.
    runtime.shutdown_background();
    result
}
