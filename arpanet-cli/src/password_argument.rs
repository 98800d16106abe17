//! Hides a password in the arguments of this process from `ps`.

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use arpanet_core::admission::Password;
use clap::Parser;

use crate::args::{self, Cli};
use crate::password::STDIN_ARGUMENT;

/// Runs this program again with the password on standard input if it is an argument, because all users of a host can read the
/// arguments of its processes. Returns if there is nothing to hide, or after an error.
pub(crate) fn hide_password_argument(cli: &Cli) {
    // The command rejects these arguments at once, and needs all of them to explain why.
    if let args::Command::Server(join) | args::Command::Client(join) = &cli.command
        && join.has_password_last()
    {
        return;
    }
    let Some(password) = cli.command.password_argument() else {
        return;
    };
    if overwrite_token(password).is_some() {
        return;
    }
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(arguments) = replace_password(&arguments, password)
        && let Err(error) = exec_with_password_on_stdin(&arguments, password)
    {
        tracing::debug!(%error, "could not hide the password in the arguments");
    }
}

/// Overwrites a token in the arguments of this process, which is faster than running the program again. Returns `None` if that fails,
/// and for a password, whose length would remain visible.
fn overwrite_token(token: &str) -> Option<()> {
    Password::new(token).ok()?.token_role()?;
    // The field 48 is the address of the arguments. The field 2 ends with a parenthesis; see proc_pid_stat(5).
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let address: u64 = fields.nth(48 - 3)?.parse().ok()?;
    let arguments = std::fs::read("/proc/self/cmdline").ok()?;
    let mut parts = arguments.windows(token.len());
    let offset = parts.position(|part| part == token.as_bytes())?;
    let memory = File::options().write(true).open("/proc/self/mem").ok()?;
    let mask = vec![b'*'; token.len()];
    memory.write_all_at(&mask, address + offset as u64).ok()
}

/// Replaces the password by `-`. Returns `None` if that is the argument already.
fn replace_password(arguments: &[OsString], password: &str) -> Option<Vec<OsString>> {
    if password == STDIN_ARGUMENT {
        return None;
    }
    // Other arguments can have the same value, so the parser checks the result.
    (1..arguments.len())
        .filter(|index| arguments[*index] == password)
        .find_map(|index| {
            let mut arguments = arguments.to_vec();
            arguments[index] = STDIN_ARGUMENT.into();
            let cli = Cli::try_parse_from(&arguments).ok()?;
            let is_replaced = cli.command.password_argument() == Some(STDIN_ARGUMENT);
            is_replaced.then_some(arguments)
        })
}

fn exec_with_password_on_stdin(arguments: &[OsString], password: &str) -> std::io::Result<()> {
    let program = std::env::current_exe()?;
    // A longer one could block the pipe. Passwords have a lower limit.
    if password.len() > 1024 {
        return Ok(());
    }
    let (reader, mut writer) = std::io::pipe()?;
    writer.write_all(password.as_bytes())?;
    drop(writer);
    let [name, arguments @ ..] = arguments else {
        return Ok(());
    };
    Err(Command::new(program)
        .arg0(name)
        .args(arguments)
        .stdin(reader)
        .exec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hide(line: &str) -> Option<String> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let cli = Cli::try_parse_from(&arguments).unwrap();
        let arguments = replace_password(&arguments, cli.command.password_argument()?)?;
        arguments.join(std::ffi::OsStr::new(" ")).into_string().ok()
    }

    #[test]
    fn replaces_only_the_password_argument() {
        for (line, expected) in [
            ("arpanet2 boot 0.1 Apples", "arpanet2 boot 0.1 -"),
            (
                "arpanet2 boot 0.1 --name Apples Apples --port 7",
                "arpanet2 boot 0.1 --name Apples - --port 7",
            ),
            (
                "arpanet2 server 0.2 0.2 0.1 192.168.8.120",
                "arpanet2 server 0.2 - 0.1 192.168.8.120",
            ),
            (
                "arpanet2 client 0.2 0.1 0.1 192.168.8.120",
                "arpanet2 client 0.2 - 0.1 192.168.8.120",
            ),
            ("arpanet2 passwd passwd", "arpanet2 passwd -"),
        ] {
            assert_eq!(hide(line).as_deref(), Some(expected));
        }
        for line in [
            "arpanet2 boot 0.1 -",
            "arpanet2 boot 0.1 --password-file Apples",
            "arpanet2 server 0.2 0.1 192.168.8.120",
            "arpanet2 status",
        ] {
            assert_eq!(hide(line), None);
        }
    }
}
