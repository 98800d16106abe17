//! Tests of further commands in a running container.

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{Exec, ExecInput, ExecOutput, ExecSpec, OutputStream, Runtime};
use arpanet_process::ProcessRuntime;
use arpanet_testkit::waiting::wait_until;
use bytes::Bytes;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::fixture::{
    ProcessFixture, TIMEOUT, name, namespace_path, processes_with_argument, run, shell,
};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    runs_a_command_in_the_container,
    forwards_all_input_with_backpressure,
    rejects_exec_without_a_running_container_or_a_valid_command,
    dropping_both_ends_kills_the_command,
    sets_and_changes_the_terminal_size,
    stop_kills_exec_commands
];

async fn exec(runtime: &ProcessRuntime, spec: &ExecSpec) -> Exec {
    runtime.exec(&name("w1"), spec).await.unwrap()
}

fn script(script: &str) -> ExecSpec {
    ExecSpec::new(["sh", "-c", script])
}

/// The standard output, the standard error and the exit code of a command.
type CommandResult = (String, String, i32);

/// Runs a command in a container until its exit.
pub(crate) async fn run_command(
    runtime: &ProcessRuntime,
    container: &str,
    spec: &ExecSpec,
) -> CommandResult {
    let exec = runtime.exec(&name(container), spec).await.unwrap();
    collect_output(exec.output).await
}

async fn collect_output(mut output: Receiver<ExecOutput>) -> CommandResult {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    loop {
        match timeout(TIMEOUT, output.recv()).await.unwrap().unwrap() {
            ExecOutput::Output(output) if output.stream == OutputStream::Stderr => {
                err.extend_from_slice(&output.bytes);
            }
            ExecOutput::Output(output) => out.extend_from_slice(&output.bytes),
            ExecOutput::Exited(code) => {
                assert_eq!(timeout(TIMEOUT, output.recv()).await.unwrap(), None);
                let text = |bytes| String::from_utf8(bytes).unwrap();
                return (text(out), text(err), code);
            }
            other => panic!("{other:?}"),
        }
    }
}

async fn runs_a_command_in_the_container(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let spec = shell("w1", "sleep 1000; :").env("A", "1").env("B", "1");
    let container = run(&runtime, &spec).await;
    let namespace = std::fs::read_link(namespace_path(&container)).unwrap();
    let mut spec = script(
        "hostname; readlink /proc/self/ns/net; echo $A$B; tr '\\0' ' ' < /proc/1/cmdline; \
         echo wrong >&2; exit 4",
    );
    spec.env.0.insert("B".to_owned(), "2".to_owned());
    let (out, err, code) = run_command(&runtime, "w1", &spec).await;
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines[..3], ["w1", namespace.to_str().unwrap(), "12"]);
    assert!(lines[3].contains("init"), "{out}");
    assert_eq!((err.as_str(), code), ("wrong\n", 4));
    let (_, _, code) = run_command(&runtime, "w1", &script("kill -9 $$")).await;
    assert_eq!(code, 137);
    // Processes that the command leaves behind do not delay the result.
    let (out, _, code) = run_command(&runtime, "w1", &script("sleep 1000 & echo hi")).await;
    assert_eq!((out.as_str(), code), ("hi\n", 0));
}

async fn forwards_all_input_with_backpressure(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "sleep 1000; :")).await;
    let exec = exec(&runtime, &ExecSpec::new(["md5sum"])).await;
    let Exec { input, output, .. } = exec;
    for _ in 0..40 {
        let chunk = Bytes::from(vec![b'x'; 100_000]);
        timeout(TIMEOUT, input.send(ExecInput::Data(chunk)))
            .await
            .unwrap()
            .unwrap();
    }
    drop(input);
    let (out, _, code) = collect_output(output).await;
    // The expected checksum of 4,000,000 times `x`.
    let sum = std::process::Command::new("sh")
        .args(["-c", "head -c 4000000 /dev/zero | tr '\\0' x | md5sum"])
        .output()
        .unwrap();
    assert_eq!((out.as_bytes(), code), (&sum.stdout[..], 0));

    // If the command does not read its input, the caller has to wait.
    let exec = self::exec(&runtime, &ExecSpec::new(["sleep", "1000"])).await;
    let chunk = Bytes::from(vec![b'x'; 1 << 20]);
    let mut sent = 0;
    let send_all = async {
        let data = || ExecInput::Data(chunk.clone());
        while exec.input.send(data()).await.is_ok() {
            sent += 1;
        }
    };
    let result = timeout(std::time::Duration::from_millis(500), send_all).await;
    assert!(result.is_err() && sent < 64, "{sent} MB");
}

async fn rejects_exec_without_a_running_container_or_a_valid_command(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let error_kind =
        async |spec: &ExecSpec| runtime.exec(&name("w1"), spec).await.unwrap_err().kind();
    let spec = script("true");
    assert_eq!(error_kind(&spec).await, ErrorKind::NotFound);
    runtime.create(&shell("w1", "sleep 1000")).await.unwrap();
    assert_eq!(error_kind(&spec).await, ErrorKind::Unavailable);
    runtime.start(&name("w1")).await.unwrap();
    let missing = ExecSpec::new(["/nonexistent"]);
    assert_eq!(error_kind(&missing).await, ErrorKind::InvalidInput);
    let empty = ExecSpec::default();
    assert_eq!(error_kind(&empty).await, ErrorKind::InvalidInput);
    runtime.stop(&name("w1")).await.unwrap();
    assert_eq!(error_kind(&spec).await, ErrorKind::Unavailable);
}

async fn dropping_both_ends_kills_the_command(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "sleep 1000; :")).await;
    let marker = format!("marked-{}", fixture.state_dir().display());
    let spec = script(&format!(": {marker}; sleep 1000; :"));
    let is_running = || !processes_with_argument(&marker).is_empty();
    for first_dropped in ["input", "output", "both"] {
        let exec = exec(&runtime, &spec).await;
        wait_until("the command runs", TIMEOUT, async || is_running()).await;
        let Exec { input, output, .. } = exec;
        match first_dropped {
            "input" => {
                drop(input);
                assert!(is_running(), "the command runs until both ends are dropped");
                drop(output);
            }
            "output" => {
                drop(output);
                assert!(is_running(), "the command runs until both ends are dropped");
                drop(input);
            }
            _ => {
                let chunk = Bytes::from(vec![0; 1 << 20]);
                input.try_send(ExecInput::Data(chunk)).unwrap();
                drop((input, output));
            }
        }
        wait_until("the command was killed", TIMEOUT, async || !is_running()).await;
    }
}

async fn sets_and_changes_the_terminal_size(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "sleep 1000; :")).await;
    let mut spec = script("test -t 0 && test -t 1 && tty; stty size; read line; stty size; cat");
    spec.terminal = Some((100, 40));
    let mut exec = exec(&runtime, &spec).await;
    let mut received = String::new();
    while !received.contains("40 100\r\n") {
        match timeout(TIMEOUT, exec.output.recv()).await.unwrap().unwrap() {
            ExecOutput::Output(output) => {
                received.push_str(std::str::from_utf8(&output.bytes).unwrap());
            }
            other => panic!("{other:?} after {received}"),
        }
    }
    exec.input.send(ExecInput::Resize(80, 25)).await.unwrap();
    exec.input
        .send(ExecInput::Data(Bytes::from_static(b"\n")))
        .await
        .unwrap();
    let Exec { input, output, .. } = exec;
    drop(input);
    let (out, _, code) = collect_output(output).await;
    assert!(out.contains("25 80\r\n"), "{out:?}");
    assert_eq!(code, 0);

    // More output than the buffer of a terminal holds.
    spec.command = script("seq 100000").command;
    let (out, _, code) = run_command(&runtime, "w1", &spec).await;
    assert_eq!((out.lines().count(), code), (100_000, 0));
}

async fn stop_kills_exec_commands(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "exec sleep 1000")).await;
    let exec = exec(&runtime, &script("sleep 1000; :")).await;
    assert_eq!(runtime.stop(&name("w1")).await.unwrap(), 143);
    let (_, _, code) = collect_output(exec.output).await;
    assert_eq!(code, 137);
}
