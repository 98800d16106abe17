//! A simulated weave router for tests. The process accepts weaver's arguments, creates its bridge, links and firewall rules,
//! and provides its HTTP API as recorded. It connects to others of its kind over TCP, and forwards frames between their bridges
//! over UDP.
//!
//! It is slow and does not encrypt. Unrecorded requests get the status 501.
//!
//! The router is part of each test program that uses this module, because cargo builds no programs of dev-dependencies.

mod api;
mod capture;
mod dialing;
mod host_setup;
mod mesh;
mod options;

use std::fs;
use std::io::Write;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{SigSet, Signal};

use self::mesh::Mesh;
use self::options::Options;

/// The script that starts the router. It runs the test program, which must be the file `program` in the script's directory.
pub const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/weaver.sh");
/// The directory with the link to the script. Tests control the router by files in it.
const DIRECTORY_VARIABLE: &str = "ARPANET_FAKE_WEAVER";

/// Creates links to the script and to this program in a directory. Returns the path that replaces the program `weaver`.
pub fn install(directory: &Path) -> PathBuf {
    let weaver = directory.join("weaver");
    symlink(SCRIPT, &weaver).unwrap();
    symlink(std::env::current_exe().unwrap(), directory.join("program")).unwrap();
    weaver
}

/// Runs before the `main` function of the test harness, which has no other way to start code that is not a test.
#[allow(
    unsafe_code,
    reason = "the section holds pointers to C functions, and this is one"
)]
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = run_if_started_by_script;

extern "C" fn run_if_started_by_script() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        // Rust ignores this signal only from the start of `main`.
        SigSet::from(Signal::SIGPIPE).thread_block().unwrap();
        run(Path::new(&directory));
    }
}

/// Reads a behavior that the test has set, from a file in the router's directory.
fn read_setting(directory: &Path, file: &str) -> String {
    let setting = fs::read_to_string(directory.join(file)).unwrap_or_default();
    setting.trim().to_owned()
}

fn log_info(message: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "INFO: {message}");
}

fn fatal(message: &str) -> ! {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "FATA: {message}");
    let _ = out.flush();
    std::process::exit(1)
}

fn run(directory: &Path) -> ! {
    let arguments = fs::read_to_string(directory.join("arguments")).unwrap();
    let options = Options::parse(&arguments).unwrap_or_else(|error| fatal(&error));
    match read_setting(directory, "start").as_str() {
        "exit" => fatal("cannot create bridge: operation not supported"),
        "mute" => park_forever(),
        "late" => std::thread::sleep(Duration::from_millis(700)),
        _ => {}
    }
    let password = std::env::var("WEAVE_PASSWORD").unwrap_or_default();
    if std::env::var("CHECKPOINT_DISABLE").is_err() {
        fatal("asking the internet for newer versions");
    }
    log_info(&format!("connection limit: {}", options.connection_limit));
    host_setup::create(&options);
    let database = database(&options.database());
    let peers = initial_peers(&options, &database);
    let mesh = Mesh::start(&options, &password).unwrap_or_else(|error| fatal(&error));
    mesh.connect(&peers).unwrap_or_else(|error| fatal(&error));
    api::serve(directory, &options.http, &mesh, &database);
    park_forever()
}

fn park_forever() -> ! {
    loop {
        std::thread::park();
    }
}

/// Opens the database, which has one peer per line. Like weave, waits silently while another router has locked it.
fn database(path: &Path) -> PathBuf {
    let file = fs::OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .open(path);
    let file = file.unwrap_or_else(|error| fatal(&format!("{}: {error}", path.display())));
    let lock = Flock::lock(file, FlockArg::LockExclusive);
    std::mem::forget(lock.unwrap_or_else(|(_, error)| fatal(&error.to_string())));
    path.to_owned()
}

/// Returns the peers of the arguments or, after a restart, those in the database.
fn initial_peers(options: &Options, database: &Path) -> Vec<String> {
    const SENTINEL: &str = "restart.sentinel";
    let restart = fs::metadata(SENTINEL).is_ok();
    fs::write(SENTINEL, "").unwrap_or_else(|error| fatal(&error.to_string()));
    let stored = fs::read_to_string(database).unwrap_or_default();
    let stored: Vec<String> = stored.lines().map(str::to_owned).collect();
    if restart {
        log_info(&format!(
            "Restart/resume detected - using persisted peer list: {stored:?}"
        ));
        return stored;
    }
    log_info(&format!(
        "Launch detected - using supplied peer list: {:?}",
        options.peers
    ));
    options.peers.clone()
}

/// Listens like Go's library, which replaces an existing socket.
fn listen_unix(path: &str) -> UnixListener {
    let _ = fs::remove_file(path);
    UnixListener::bind(path).unwrap_or_else(|error| fatal(&format!("{path}: {error}")))
}
