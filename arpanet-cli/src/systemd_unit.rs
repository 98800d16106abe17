//! The systemd unit that resumes the node after a reboot or a crash. `arpanet2 setup` installs it.

use std::path::{Path, PathBuf};
use std::process::Command;

use arpanet_core::{Error, ErrorKind, Result};

use crate::context::CommandContext;

pub(crate) const UNIT_NAME: &str = "arpanet2.service";

/// Whether systemd is the init system of the machine with this root directory (see sd_booted(3)).
pub(crate) fn is_systemd_running(root: &Path) -> bool {
    root.join("run/systemd/system").is_dir()
}

pub(crate) fn unit_path(root: &Path) -> PathBuf {
    root.join("etc/systemd/system").join(UNIT_NAME)
}

/// Returns the content of the unit.
///
/// The agent has no standard input and therefore resumes the node, which needs no password. The unit does nothing if the host is
/// not a member of a cluster.
pub(crate) fn unit_text(context: &CommandContext, program: &Path) -> String {
    let paths = context.paths();
    let mut start = format!(
        "{} agent --state-dir {} --run-dir {}",
        quote_word(program),
        quote_word(paths.state_dir()),
        quote_word(paths.run_dir())
    );
    if let Some(config) = &context.global.config {
        start = format!("{start} --config {}", quote_word(config));
    }
    // With `KillMode=process`, containers continue to run when the agent ends.
    format!(
        "[Unit]
Description=The arpanet2 node of this host
After=network-online.target
Wants=network-online.target
ConditionPathExists={}

[Service]
Type=notify
ExecStart={start}
StandardInput=null
KillMode=process
Restart=on-failure
RestartSec=1
TimeoutStartSec=120

[Install]
WantedBy=multi-user.target
",
        paths.node_file().display()
    )
}

/// Quotes a word of a command line (see systemd.service(5)).
fn quote_word(path: &Path) -> String {
    let text = path.display().to_string();
    let text = text.replace('%', "%%").replace('$', "$$");
    if text.contains(|c: char| c.is_whitespace() || c == '"' || c == '\'' || c == '\\') {
        let text = text.replace('\\', "\\\\").replace('"', "\\\"");
        return format!("\"{text}\"");
    }
    text
}

/// Whether the installed unit runs this node with this program.
pub(crate) fn manages_agent(context: &CommandContext, root: &Path) -> bool {
    let Ok(program) = std::env::current_exe() else {
        return false;
    };
    is_systemd_running(root)
        && std::fs::read_to_string(unit_path(root))
            .is_ok_and(|installed| installed == unit_text(context, &program))
}

/// Runs `systemctl` and waits for its end.
///
/// # Errors
/// [`ErrorKind::Unavailable`], with its output.
pub(crate) fn systemctl(arguments: &[&str]) -> Result<()> {
    let failed = || {
        let message = format!("systemctl {} failed", arguments.join(" "));
        Error::new(ErrorKind::Unavailable, message)
            .with_hint(format!("journalctl -u {UNIT_NAME} shows the reason"))
    };
    let output = Command::new("systemctl")
        .args(arguments)
        .output()
        .map_err(|source| failed().with_source(source))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(failed().with_source(std::io::Error::other(stderr)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_special_characters() {
        let cases = [
            ("/usr/bin/arpanet2", "/usr/bin/arpanet2"),
            ("/opt/my tools/a", "\"/opt/my tools/a\""),
            ("/opt/100%/$a", "/opt/100%%/$$a"),
        ];
        for (path, word) in cases {
            assert_eq!(quote_word(Path::new(path)), word);
        }
    }
}
