//! An agent in a separate process, which tests can kill.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use arpanet_core::runtime::Runtime;
use arpanet_process::ProcessRuntime;

use crate::fixture;

/// Argument that selects this role of the binary.
pub(crate) const AGENT_ARGUMENT: &str = "agent-of-the-live-tests";

/// Operations of the agent.
pub(crate) const RUN_TWO: &str = "runs-two";
pub(crate) const CREATE_AND_REMOVE: &str = "makes-and-removes";

/// Opens a runtime, runs an operation, and waits to be killed.
pub(crate) fn main(arguments: Vec<OsString>) -> ExitCode {
    let state_dir = PathBuf::from(&arguments[0]);
    let operation = arguments[1].to_str().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let runtime = ProcessRuntime::open(fixture::config(&state_dir))
            .await
            .unwrap();
        match operation {
            RUN_TWO => run_two(&runtime, &state_dir).await,
            _ => create_and_remove(&runtime).await,
        }
    });
    ExitCode::SUCCESS
}

fn report_running() {
    println!("running");
    std::io::stdout().flush().unwrap();
}

async fn run_two(runtime: &ProcessRuntime, state_dir: &Path) {
    fixture::run(runtime, &fixture::shell("long", "sleep 1000")).await;
    let script = format!(
        "until test -e {}/go; do sleep 0.01; done; exit 7",
        state_dir.parent().unwrap().display()
    );
    fixture::run(runtime, &fixture::shell("short", &script)).await;
    report_running();
    std::future::pending::<()>().await;
}

/// Creates and removes several containers concurrently, so that a kill interrupts different operations.
async fn create_and_remove(runtime: &ProcessRuntime) {
    let [first, ..] = [0, 1, 2, 3].map(|number| {
        let (runtime, spec) = (
            runtime.clone(),
            fixture::shell(&format!("w{number}"), "exec sleep 1000"),
        );
        tokio::spawn(async move {
            loop {
                let container = fixture::run(&runtime, &spec).await;
                if number % 2 == 0 {
                    runtime.stop(&container.name).await.unwrap();
                }
                runtime.remove(&container.name).await.unwrap();
            }
        })
    });
    report_running();
    // Returns only if the task panics.
    first.await.unwrap()
}
