//! Keeps the agents responsive on a busy machine.
//!
//! A real host has its own processors. Here, the engines, containers and clients of several tests share a few. An agent without
//! optimization can then need seconds to answer a probe, and its node counts as down.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{fs, thread};

use arpanet_lab::Lab;

/// Gives a session nine times the processor time of each other one that is busy.
const NICE: &str = "-10";
const INTERVAL: Duration = Duration::from_millis(250);

/// Raises the priority of each agent that runs or starts in a lab, until it is dropped.
#[derive(Debug)]
pub(super) struct AgentPriority {
    _stop: Sender<()>,
}

impl AgentPriority {
    pub(super) fn raise(lab: Lab) -> Self {
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for host in lab.status().unwrap_or_default() {
                    if let Ok(root) = lab.host_path(&host.name, Path::new("/")) {
                        // Fails if no agent runs, or if the kernel does not schedule by session.
                        let _ = raise_agent(&root);
                    }
                }
            }
        });
        Self { _stop: stop }
    }
}

/// Sets the nice value of the agent's session. That of a process would count only within its session; see "autogroup" in sched(7).
fn raise_agent(host_root: &Path) -> io::Result<()> {
    let pid = fs::read_to_string(host_root.join("run/arpanet2/agent.lock"))?;
    let pid = pid.trim();
    let process = host_root.join("proc").join(pid);
    // An agent in the foreground is in the session of the test.
    let leads_session = fs::read_to_string(process.join("stat"))?.split(' ').nth(5) == Some(pid);
    let group = process.join("autogroup");
    if leads_session && !fs::read_to_string(&group)?.contains(&format!("nice {NICE}")) {
        fs::write(group, NICE)?;
    }
    Ok(())
}
