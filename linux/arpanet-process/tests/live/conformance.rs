//! Runs the conformance suite for runtimes.

use std::sync::{Arc, Mutex};

use arpanet_core::Runtime;
use arpanet_process::ProcessRuntime;
use arpanet_testkit::conformance::{self, RuntimeHarness};
use async_trait::async_trait;

use tokio::time::Instant;

use crate::fixture::{ProcessFixture, TIMEOUT, run_on_this_thread};

pub(crate) const TESTS: &[(&str, fn())] = tests![passes_the_conformance_suite];

struct ProcessHarness {
    fixture: ProcessFixture,
    runtime: Mutex<Option<Arc<ProcessRuntime>>>,
}

#[async_trait]
impl RuntimeHarness for ProcessHarness {
    fn runtime(&self) -> Arc<dyn Runtime> {
        let runtime = self.runtime.lock().unwrap();
        Arc::clone(runtime.as_ref().unwrap()) as Arc<dyn Runtime>
    }

    fn can_crash(&self) -> bool {
        true
    }

    /// Drops the runtime, which does not notify its containers. The module `failures` tests the kill of a real process.
    async fn crash(&self) {
        self.runtime.lock().unwrap().take();
        let deadline = Instant::now() + TIMEOUT;
        let runtime = loop {
            match ProcessRuntime::open(self.fixture.config()).await {
                Ok(runtime) => break runtime,
                // Unfinished operations of the dropped runtime can still hold the lock.
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            tokio::task::yield_now().await;
        };
        self.runtime.lock().unwrap().replace(Arc::new(runtime));
    }
}

fn passes_the_conformance_suite() {
    run_on_this_thread(20 * TIMEOUT, async {
        let report = conformance::runtime(|| async {
            let fixture = ProcessFixture::new();
            let runtime = Mutex::new(Some(Arc::new(fixture.open_runtime().await)));
            ProcessHarness { fixture, runtime }
        })
        .await;
        report.assert_passed();
        let skipped: Vec<&str> = report.skipped().map(|check| check.name()).collect();
        // The runtime has no images, mounts, ports or limits, and does not change the name servers of running containers.
        let unsupported = [
            "changes_the_name_servers",
            "keeps_the_name_servers_of_the_spec",
            "resets_the_name_servers_when_a_container_ends",
            "changes_only_running_containers",
            "does_not_pull_existing_images",
            "reports_the_progress_and_result_of_a_pull",
            "continues_a_cancelled_pull",
            "reports_missing_images",
            "applies_the_policy_never",
            "applies_the_pull_policy_of_a_container",
            "rejects_invalid_image_names",
            "keeps_mounts_ports_and_limits",
            "rejects_a_port_that_is_in_use",
        ];
        assert_eq!(skipped, unsupported);
    });
}
