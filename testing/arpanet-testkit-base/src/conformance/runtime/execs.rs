//! Tests for commands in running containers.

use bytes::Bytes;

use super::{Harness, TestProgram, create_container, name, spec, start_container};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error, within,
};
use arpanet_core::ErrorKind::{InvalidInput, NotFound, Unavailable};
use arpanet_core::runtime::{Exec, ExecInput, ExecOutput, ExecSpec, OutputStream};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    commands_return_output_and_exit_code [needs_exec]:
        "The exit code, or 128 + N after signal N. No output follows.",
    dropping_the_input_closes_it [needs_exec]:
        "Dropping input closes its standard input",
    adds_variables_to_the_container_environment [needs_exec]:
        "Environment variables in addition to those of the container.",
    only_running_containers_run_commands [needs_exec]:
        "NotFound for an unknown container. Unavailable if the container is not running.",
    reports_a_missing_command [needs_exec]:
        "InvalidInput if the command cannot be started, with the reason.",
};

fn needs_exec(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.runtime().capabilities().exec;
    (!is_supported).then_some("the backend does not support running commands in containers")
}

fn command(harness: &Harness, program: TestProgram<'_>) -> ExecSpec {
    ExecSpec::new(harness.command(program))
}

#[derive(Default)]
pub(super) struct CommandOutput {
    pub(super) out: String,
    err: String,
    code: Option<i32>,
}

/// Reads a command's output to the end, without closing its input.
pub(super) async fn read_output(harness: &Harness, exec: &mut Exec) -> TestResult<CommandOutput> {
    let mut output = CommandOutput::default();
    let reading = async {
        while let Some(received) = exec.output.recv().await {
            ensure!(output.code.is_none(), "output followed after the exit code");
            match received {
                ExecOutput::Exited(code) => output.code = Some(code),
                ExecOutput::Output(piece) => {
                    let text = String::from_utf8_lossy(&piece.bytes);
                    match piece.stream {
                        OutputStream::Stdout => output.out.push_str(&text),
                        _ => output.err.push_str(&text),
                    }
                }
                _ => {}
            }
        }
        Ok(())
    };
    within(harness.timeout(), "the command", reading).await??;
    Ok(output)
}

async fn commands_return_output_and_exit_code(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Wait).await?;
    let print = TestProgram::Print("to out", "to err");
    for (program, out, err, code) in [
        (print, "to out\n", "to err\n", 0),
        (TestProgram::Exit(7), "", "", 7),
    ] {
        let command = command(harness, program);
        let mut exec = harness.runtime().exec(&container.name, &command).await?;
        let output = read_output(harness, &mut exec).await?;
        let found = (output.out.as_str(), output.err.as_str(), output.code);
        expect_eq(&format!("{program:?}"), found, (out, err, Some(code)))?;
    }
    Ok(())
}

async fn dropping_the_input_closes_it(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Wait).await?;
    let command = command(harness, TestProgram::Cat);
    let exec = harness.runtime().exec(&container.name, &command).await?;
    let Exec { input, output, .. } = exec;
    for part in ["one ", "two"] {
        let data = ExecInput::Data(Bytes::from_static(part.as_bytes()));
        let sent = input.send(data).await;
        ensure!(sent.is_ok(), "the command accepts no input");
    }
    drop(input);
    // The sender of this channel replaces the dropped one.
    let (unused, _) = tokio::sync::mpsc::channel(1);
    let output = read_output(harness, &mut Exec::new(unused, output)).await?;
    expect_eq("output", output.out, "one two")?;
    expect_eq("exit code", output.code, Some(0))
}

async fn adds_variables_to_the_container_environment(harness: &Harness) -> TestResult {
    let spec = spec(harness, 0, TestProgram::Wait)?.env("COLOUR", "blue");
    let container = harness.runtime().create(&spec).await?;
    harness.runtime().start(&container.name).await?;
    for (own, expected) in [(None, "blue\n"), (Some("red"), "red\n")] {
        let mut command = command(harness, TestProgram::Env("COLOUR"));
        if let Some(own) = own {
            command.env.0.insert("COLOUR".to_owned(), own.to_owned());
        }
        let mut exec = harness.runtime().exec(&container.name, &command).await?;
        let output = read_output(harness, &mut exec).await?;
        expect_eq("the variable", output.out, expected)?;
    }
    Ok(())
}

async fn only_running_containers_run_commands(harness: &Harness) -> TestResult {
    let command = command(harness, TestProgram::Exit(0));
    let runtime = harness.runtime();
    let unknown = runtime.exec(&name(1)?, &command).await;
    expect_error("exec in an unknown container", unknown, NotFound)?;
    let container = create_container(harness, 0, TestProgram::Wait).await?;
    let created = runtime.exec(&container.name, &command).await;
    expect_error("exec before the start", created, Unavailable)?;
    runtime.start(&container.name).await?;
    runtime.exec(&container.name, &command).await?;
    runtime.stop(&container.name).await?;
    let ended = runtime.exec(&container.name, &command).await;
    expect_error("exec after the end", ended, Unavailable).map(drop)
}

async fn reports_a_missing_command(harness: &Harness) -> TestResult {
    let container = start_container(harness, 0, TestProgram::Wait).await?;
    let command = command(harness, TestProgram::Missing);
    let result = harness.runtime().exec(&container.name, &command).await;
    expect_error("exec", result, InvalidInput).map(drop)
}
