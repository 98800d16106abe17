//! Reads the password of the cluster.

use std::io::IsTerminal;
use std::path::PathBuf;

use arpanet_core::admission::Password;
use arpanet_core::{Error, ErrorKind, Result};
use clap::Args;
use console::Term;

pub(crate) const PASSWORD_VARIABLE: &str = "ARPANET2_PASSWORD";
/// The argument that reads the password from standard input.
pub(crate) const STDIN_ARGUMENT: &str = "-";

/// Options for the password.
#[derive(Debug, Clone, Args)]
pub(crate) struct PasswordOptions {
    /// Read the password from this file
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
}

/// Reads the password of an existing cluster: from the argument, a file, the environment, or the terminal.
pub(crate) fn read_password(argument: Option<&str>, options: &PasswordOptions) -> Result<Password> {
    choose_source(argument, options, || {
        prompt("password of the cluster (not shown): ")
    })
}

/// Like [`read_password`] for a new password, which is entered twice on the terminal.
pub(crate) fn read_new_password(
    argument: Option<&str>,
    options: &PasswordOptions,
) -> Result<Password> {
    choose_source(argument, options, || {
        let password = prompt("new password of the cluster (not shown): ")?;
        if prompt("repeat the password: ")? == password {
            return Ok(password);
        }
        let message = "the two passwords differ";
        Err(Error::new(ErrorKind::InvalidInput, message))
    })
}

fn choose_source(
    argument: Option<&str>,
    options: &PasswordOptions,
    prompt: impl FnOnce() -> Result<String>,
) -> Result<Password> {
    let text = match (argument, &options.password_file) {
        (Some(STDIN_ARGUMENT), _) => std::io::read_to_string(std::io::stdin())
            .map_err(|source| read_error("standard input", source))?,
        (Some(text), _) => text.to_owned(),
        (None, Some(path)) => std::fs::read_to_string(path)
            .map_err(|source| read_error(&path.display().to_string(), source))?,
        (None, None) => match std::env::var(PASSWORD_VARIABLE) {
            Ok(text) => text,
            Err(_) if std::io::stdin().is_terminal() && Term::stderr().is_term() => prompt()?,
            Err(_) => {
                return Err(
                    Error::new(ErrorKind::InvalidInput, "there is no password").with_hint(
                        "use --password-file FILE, the argument - for standard input, or the variable ARPANET2_PASSWORD",
                    ),
                );
            }
        },
    };
    // Files and pipes usually end with a newline.
    Password::new(text.trim_end_matches(['\r', '\n']))
}

fn read_error(place: &str, source: std::io::Error) -> Error {
    let message = format!("could not read the password from {place}");
    Error::new(ErrorKind::InvalidInput, message).with_source(source)
}

fn prompt(question: &str) -> Result<String> {
    let terminal = Term::stderr();
    terminal
        .write_str(question)
        .and_then(|()| terminal.read_secure_line())
        .map_err(|source| read_error("the terminal", source))
}
