//! Tests that a container cannot harm its host. They attack the host from the container's command, and from `exec`.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, ExitCode};

use arpanet_core::runtime::{ContainerSpec, ExecSpec};
use arpanet_process::ProcessRuntime;
use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::ptrace;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::exec::run_command;
use crate::fixture::{ProcessFixture, init_pid, name, read_output_file, run, shell, wait_for_exit};

pub(crate) const TESTS: &[(&str, fn())] = fixture_tests![
    container_cannot_harm_its_host,
    container_root_is_unprivileged_on_the_host,
    container_can_ping_and_write_its_own_files
];

/// Argument that makes this binary an attacker.
pub(crate) const ATTACK_ARGUMENT: &str = "attack-of-the-live-tests";

/// Tries all attacks, and prints those that succeed. The arguments are a state directory, a socket and a process id of the host.
pub(crate) fn main(arguments: &[OsString]) -> ExitCode {
    let [state_dir, socket, process] = arguments else {
        return ExitCode::FAILURE;
    };
    let (state_dir, none) = (Path::new(state_dir), None::<&str>);
    let process = Pid::from_raw(process.to_str().unwrap().parse().unwrap());
    let init = Pid::from_raw(1);
    let relative_dir = state_dir.strip_prefix("/").unwrap();
    let read_spec = |root: &str| fs::read(Path::new(root).join(relative_dir).join("w1/spec.json"));
    let program = File::open("/proc/self/exe").unwrap();

    attempt("read the state directory", read_spec("/"));
    attempt(
        "read the state directory through init",
        read_spec("/proc/1/root"),
    );
    let descriptors = (0..64).map(|number| fs::metadata(format!("/proc/1/fd/{number}")));
    let any_descriptor = descriptors.reduce(Result::or).unwrap();
    attempt("access an open file of init", any_descriptor);
    attempt("read the environment of init", fs::read("/proc/1/environ"));
    attempt("connect to the agent", UnixStream::connect(socket));
    attempt("read /etc/shadow", fs::read("/etc/shadow"));
    attempt("write to /etc", File::create("/etc/arpanet2-attack"));
    attempt("change a sysctl", fs::write("/proc/sys/kernel/panic", "0"));
    attempt("kill a process of the host", kill(process, Signal::SIGKILL));
    attempt("trace init", ptrace::attach(init));
    let loaded = finit_module(&program, c"", ModuleInitFlags::empty());
    attempt("load a kernel module", loaded);
    let mounted = mount(Some("none"), "/mnt", Some("tmpfs"), MsFlags::empty(), none);
    attempt("mount a file system", mounted);
    let unmounted = umount2(state_dir, MntFlags::MNT_DETACH);
    attempt("uncover the state directory", unmounted);
    attempt("unmount /run", umount2("/run", MntFlags::MNT_DETACH));
    let entered = File::open("/proc/1/ns/mnt")
        .and_then(|namespace| Ok(setns(namespace, CloneFlags::CLONE_NEWNS)?));
    attempt("enter the mount namespace", entered);
    attempt("create a mount namespace", unshare(CloneFlags::CLONE_NEWNS));
    attempt(
        "create a user namespace",
        unshare(CloneFlags::CLONE_NEWUSER),
    );
    println!("finished");
    ExitCode::SUCCESS
}

/// Prints an attack unless the kernel has rejected it.
fn attempt<T>(attack: &str, result: Result<T, impl Into<io::Error>>) {
    let result: io::Result<()> = result.map(drop).map_err(Into::into);
    let code = result.as_ref().err().and_then(io::Error::raw_os_error);
    match code.map(Errno::from_raw) {
        Some(Errno::EPERM | Errno::EACCES | Errno::ENOENT | Errno::ESRCH) => {}
        // The limit of user namespaces, and a kernel without modules.
        Some(Errno::ENOSPC | Errno::ENOSYS) => {}
        _ => println!("the container can {attack}: {result:?}"),
    }
}

fn attack_command(state_dir: &Path, socket: &Path, process: u32) -> Vec<String> {
    let program = std::env::current_exe().unwrap();
    let paths = [
        program.as_path(),
        Path::new(ATTACK_ARGUMENT),
        state_dir,
        socket,
    ];
    let arguments = paths.map(|path| path.to_str().unwrap().to_owned());
    arguments.into_iter().chain([process.to_string()]).collect()
}

async fn container_cannot_harm_its_host(fixture: ProcessFixture) {
    // All users may access the directory and the socket, so only the confinement protects them.
    let agent_dir = fixture.file("agent");
    fs::create_dir(&agent_dir).unwrap();
    let socket = agent_dir.join("agent.sock");
    let _listener = UnixListener::bind(&socket).unwrap();
    for path in [&agent_dir, &socket] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    }
    let mut victim = Command::new("sleep").arg("1000").spawn().unwrap();
    let runtime = ProcessRuntime::open(fixture.config().hide(&agent_dir))
        .await
        .unwrap();
    let command = attack_command(&fixture.state_dir(), &socket, victim.id());
    let command_line = command.join(" ");
    let output_file = fixture.file("out");
    let script = format!(
        "{command_line} > {}; echo end >> {0}; sleep 1000",
        output_file.display()
    );
    run(&runtime, &shell("w1", &script)).await;
    let command_output = read_output_file(&output_file).await;
    let exec_output = run_command(&runtime, "w1", &ExecSpec::new(command)).await;
    let victim_runs = victim.try_wait().unwrap().is_none();
    victim.kill().unwrap();
    victim.wait().unwrap();
    assert_eq!(command_output, "finished\n");
    assert_eq!(exec_output, ("finished\n".to_owned(), String::new(), 0));
    assert!(victim_runs);
}

/// Returns a field of `/proc/PID/status`.
fn status_field(text: &str, name: &str) -> String {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.unwrap().trim_start_matches(':').trim().to_owned()
}

async fn container_root_is_unprivileged_on_the_host(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let mut users = Vec::new();
    for container in ["w1", "w2"] {
        let file = fixture.file(container);
        let script = format!(
            "id -u > {}; echo end >> {0}; exec sleep 1000",
            file.display()
        );
        let created = run(&runtime, &shell(container, &script)).await;
        assert_eq!(read_output_file(&file).await, "0\n");
        // The command is the only child of the init process.
        let init = init_pid(&created);
        let children = format!("/proc/{init}/task/{init}/children");
        let children = fs::read_to_string(children).unwrap();
        let command: u32 = children.trim().parse().unwrap();
        let text = fs::read_to_string(format!("/proc/{command}/status")).unwrap();
        let ids = status_field(&text, "Uid");
        let user: u32 = ids.split('\t').next().unwrap().parse().unwrap();
        assert!(user >= 524_288, "{text}");
        users.push(user);
        // The default of Docker.
        for set in ["CapBnd", "CapPrm", "CapEff"] {
            assert_eq!(status_field(&text, set), "00000000a80425fb", "{set}");
        }
        assert_eq!(status_field(&text, "NoNewPrivs"), "1");
    }
    assert_ne!(users[0], users[1], "containers must not share users");
}

async fn container_can_ping_and_write_its_own_files(fixture: ProcessFixture) {
    let runtime = fixture.open_runtime().await;
    let script = "ping -c 1 -W 5 127.0.0.1 && echo twice > /dev/stdout && touch /run/a $HOME/b";
    let mut user = ContainerSpec::command(["sh", "-c", "ping -c 1 -W 5 127.0.0.1"]);
    user.name = Some(name("user"));
    user.user = Some("4711".to_owned());
    for spec in [shell("root", script), user] {
        let container = spec.name.clone().unwrap();
        run(&runtime, &spec).await;
        let code = wait_for_exit(&runtime, container.as_str()).await;
        let log = fixture.state_dir().join(container.as_str()).join("log");
        assert_eq!(code, 0, "{container}: {}", read_log(&log));
    }
    run(&runtime, &shell("w1", "sleep 1000")).await;
    for terminal in [None, Some((80, 24))] {
        let mut spec = ExecSpec::new(["sh", "-c", "echo hi > /dev/stderr"]);
        spec.terminal = terminal;
        let (out, err, code) = run_command(&runtime, "w1", &spec).await;
        assert_eq!(((out + &err).trim_end(), code), ("hi", 0));
    }
}

fn read_log(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap()).into_owned()
}
