//! Tests of the output of containers.

use arpanet_core::ErrorKind;
use arpanet_core::runtime::{LogOptions, Output, OutputStream, Runtime};
use arpanet_process::ProcessRuntime;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::fixture::{ProcessFixture, TIMEOUT, name, run, shell, wait_for_exit};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    returns_both_streams_with_tail_and_since,
    follows_output_across_restarts_until_removal,
    keeps_large_output_complete,
    limits_the_size_of_stored_output
];

/// Returns the standard output and the standard error of `w1`.
async fn read_logs(runtime: &ProcessRuntime, options: LogOptions) -> (String, String) {
    let mut receiver = runtime.logs(&name("w1"), options).await.unwrap();
    let (mut out, mut err) = (String::new(), String::new());
    while let Some(output) = timeout(TIMEOUT, receiver.recv()).await.unwrap() {
        let text = std::str::from_utf8(&output.bytes).unwrap();
        match output.stream {
            OutputStream::Stderr => err.push_str(text),
            _ => out.push_str(text),
        }
    }
    (out, err)
}

async fn returns_both_streams_with_tail_and_since(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let script = "echo one; echo two; sleep 0.2; echo three; sleep 0.2; echo wrong >&2";
    run(&runtime, &shell("w1", script)).await;
    assert_eq!(wait_for_exit(&runtime, "w1").await, 0);
    let (out, err) = read_logs(&runtime, LogOptions::all()).await;
    assert_eq!(
        (out.as_str(), err.as_str()),
        ("one\ntwo\nthree\n", "wrong\n")
    );
    let (out, err) = read_logs(&runtime, LogOptions::all().tail(2)).await;
    assert_eq!((out.as_str(), err.as_str()), ("three\n", "wrong\n"));
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(60);
    let (out, _) = read_logs(&runtime, LogOptions::all().since(later)).await;
    assert_eq!(out, "");
    let error = runtime
        .logs(&name("w2"), LogOptions::all())
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

/// Reads output until it contains the text.
pub(crate) async fn wait_for_text(receiver: &mut mpsc::Receiver<Output>, text: &str) {
    let mut received = String::new();
    while !received.contains(text) {
        let output = timeout(TIMEOUT, receiver.recv()).await.unwrap().unwrap();
        received.push_str(std::str::from_utf8(&output.bytes).unwrap());
    }
}

async fn follows_output_across_restarts_until_removal(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let go = fixture.file("go");
    let script = format!(
        "echo started; until test -e {}; do sleep 0.01; done; echo finished",
        go.display()
    );
    runtime.create(&shell("w1", &script)).await.unwrap();
    // The reader subscribes before the container has any output.
    let follow = LogOptions::all().follow();
    let mut receiver = runtime.logs(&name("w1"), follow).await.unwrap();
    runtime.start(&name("w1")).await.unwrap();
    wait_for_text(&mut receiver, "started\n").await;
    std::fs::write(&go, "").unwrap();
    wait_for_text(&mut receiver, "finished\n").await;
    assert_eq!(wait_for_exit(&runtime, "w1").await, 0);
    runtime.start(&name("w1")).await.unwrap();
    wait_for_text(&mut receiver, "started\nfinished\n").await;
    runtime.remove(&name("w1")).await.unwrap();
    assert_eq!(timeout(TIMEOUT, receiver.recv()).await.unwrap(), None);
}

async fn keeps_large_output_complete(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    run(&runtime, &shell("w1", "seq 1 200000")).await;
    // Reads the log while the container writes to it.
    read_logs(&runtime, LogOptions::all().tail(1)).await;
    assert_eq!(wait_for_exit(&runtime, "w1").await, 0);
    let (out, _) = read_logs(&runtime, LogOptions::all()).await;
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines.len(), 200_000);
    assert_eq!(lines[199_999], "200000");
    let (tail, _) = read_logs(&runtime, LogOptions::all().tail(3)).await;
    assert_eq!(tail, "199998\n199999\n200000\n");
}

async fn limits_the_size_of_stored_output(fixture: ProcessFixture) {
    let limit = 200_000;
    let runtime = ProcessRuntime::open(fixture.config().log_limit(limit))
        .await
        .unwrap();
    run(&runtime, &shell("w1", "seq 1 100000")).await;
    assert_eq!(wait_for_exit(&runtime, "w1").await, 0);
    let size = |file: &str| {
        let path = fixture.state_dir().join("w1").join(file);
        std::fs::metadata(path).unwrap().len()
    };
    // Each file can exceed its half of the limit by one chunk of 64 KiB.
    assert!(size("log") + size("log.old") < limit + 2 * (65 << 10));
    let (out, _) = read_logs(&runtime, LogOptions::all().tail(2)).await;
    assert_eq!(out, "99999\n100000\n");
    let (out, _) = read_logs(&runtime, LogOptions::all()).await;
    assert!(
        out.len() > 90_000 && out.ends_with("\n100000\n"),
        "{}",
        out.len()
    );
}
