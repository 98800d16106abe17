//! Runs commands in a virtual machine, for tests that need features which this machine's kernel does not have.

mod archive;
mod libraries;
mod modules;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result};
use tempfile::TempDir;

use self::archive::{Files, write_archive};
use crate::image::{BUSYBOX, GROUPS, USERS};

/// The emulator of Debian's package `qemu-system-x86`.
const EMULATOR: &str = "qemu-system-x86_64";
/// The init process of the virtual machine.
const INIT: &[u8] = include_bytes!("init.sh");
/// Maximum time to boot and shut down, in addition to the command's time.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);
/// How many times longer a command may take by this machine's clock than by the virtual one.
const MAX_SLOWDOWN: u32 = 10;

/// A virtual machine with a kernel of Debian. It boots, runs one command as root, and exits.
///
/// QEMU emulates the processor in software. The file system is in memory and contains busybox and the files that were added. There is
/// no network and no disk. The clock starts with this machine's time, counts executed instructions, and skips idle time.
///
/// The kernel is in a directory with the content of Debian's package: `boot/vmlinuz-*` and `lib/modules`.
///
/// ```no_run
/// use std::time::Duration;
///
/// use arpanet_lab::TestVm;
/// # async fn example() -> arpanet_core::Result<()> {
/// let vm = TestVm::new("/path/to/kernel") // .ci/kernel prints this path.
///     .modules(["wireguard"])
///     .program("/usr/sbin/ip");
/// let command = ["/usr/sbin/ip", "link", "add", "wg0", "type", "wireguard"];
/// let result = vm.run(&command, Duration::from_secs(30)).await?;
/// assert_eq!(result.exit_code, Some(0), "{result:?}");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct TestVm {
    kernel: PathBuf,
    /// Size of the memory in mebibytes.
    memory: u32,
    modules: Vec<String>,
    kernel_parameters: String,
    programs: Vec<PathBuf>,
    files: Files,
    environment: BTreeMap<String, String>,
}

/// Result of a command in a [`TestVm`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct VmResult {
    /// The command's exit code. If a signal killed the command, the code is 128 plus the signal's number; at the time limit the signal is
    /// SIGKILL. `None` if the virtual machine failed.
    pub exit_code: Option<i32>,
    /// The command's output on both streams.
    pub output: String,
    /// Messages of the kernel.
    pub console: String,
    /// Duration from the start of the virtual machine to its exit.
    pub elapsed: Duration,
}

impl VmResult {
    /// Checks that a test program was successful, and returns a summary with the last line of its output.
    ///
    /// # Panics
    /// If the exit code is not 0. The message contains all output.
    #[must_use]
    #[track_caller]
    pub fn assert_success(&self) -> String {
        assert_eq!(self.exit_code, Some(0), "{}\n{}", self.output, self.console);
        let mut lines = self.output.lines().rev();
        let last_line = lines.find(|line| !line.is_empty()).unwrap_or_default();
        format!("in a virtual machine, in {:?}: {last_line}", self.elapsed)
    }
}

impl TestVm {
    /// Creates a virtual machine with the kernel in this directory, and 1,024 MiB of memory.
    #[must_use]
    pub fn new(kernel: impl Into<PathBuf>) -> Self {
        let vm = Self {
            kernel: kernel.into(),
            memory: 1024,
            modules: Vec::new(),
            // With random addresses, the emulator would translate a program again at each start.
            kernel_parameters: "console=ttyS0 quiet panic=-1 reboot=t mitigations=off norandmaps"
                .to_owned(),
            programs: Vec::new(),
            files: BTreeMap::new(),
            environment: BTreeMap::new(),
        };
        vm.file("/etc/passwd", 0o644, USERS)
            .file("/etc/group", 0o644, GROUPS)
            .file("/etc/hosts", 0o644, "127.0.0.1 localhost\n")
            .file("/etc/hostname", 0o644, "vm\n")
    }

    /// Sets the size of the memory in mebibytes. Files need twice their size during the boot.
    #[must_use]
    pub const fn memory(mut self, mebibytes: u32) -> Self {
        self.memory = mebibytes;
        self
    }

    /// Loads these kernel modules and their dependencies. Other modules are not available in the virtual machine.
    #[must_use]
    pub fn modules<S: Into<String>>(mut self, names: impl IntoIterator<Item = S>) -> Self {
        self.modules.extend(names.into_iter().map(Into::into));
        self
    }

    /// Adds a parameter to the kernel's command line, such as `ipv6.disable=1`.
    #[must_use]
    pub fn kernel_parameter(mut self, parameter: &str) -> Self {
        self.kernel_parameters += &format!(" {parameter}");
        self
    }

    /// Copies a program of this machine with its libraries to the same path. Debug information is removed.
    #[must_use]
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.programs.push(path.into());
        self
    }

    /// Adds a file.
    #[must_use]
    pub fn file(
        mut self,
        path: impl Into<PathBuf>,
        mode: u32,
        content: impl Into<Vec<u8>>,
    ) -> Self {
        self.files.insert(path.into(), (mode, content.into()));
        self
    }

    /// Sets an environment variable of the command.
    #[must_use]
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.environment.insert(name.into(), value.into());
        self
    }

    /// Boots the virtual machine, runs a command, and shuts it down. Dropping the future kills it.
    ///
    /// The command must start with the absolute path of a program. `time_limit` is measured by the virtual clock. By this machine's clock,
    /// the command may take ten times as long.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the emulator, the kernel, a module or a program is missing. A failure of the command is not an error:
    /// check its exit code.
    pub async fn run(
        &self,
        command: &[impl AsRef<OsStr>],
        time_limit: Duration,
    ) -> Result<VmResult> {
        let arguments: Vec<&OsStr> = command.iter().map(AsRef::as_ref).collect();
        let script = command_script(&self.environment, &arguments, time_limit);
        let directory = TempDir::with_prefix("arpanet2-vm-").map_err(vm_error)?;
        let path = |name: &str| directory.path().join(name);
        self.write_initramfs(&path("initramfs"), &script)
            .map_err(vm_error)?;
        let start = Instant::now();
        let mut emulator = tokio::process::Command::new(EMULATOR);
        // The clock counts instructions and skips idle time, so time limits do not depend on the load of this machine.
        emulator
            .args(["-accel", "tcg,thread=single", "-cpu", "max", "-smp", "1"])
            .args(["-icount", "shift=0,sleep=off", "-rtc", "clock=vm"])
            .args(["-m", &self.memory.to_string()])
            .args(["-nodefaults", "-display", "none", "-no-reboot"])
            .arg("-kernel")
            .arg(self.kernel_image().map_err(vm_error)?)
            .arg("-initrd")
            .arg(path("initramfs"))
            // The emulator exits after a kernel panic, which the exit of the init process causes, too.
            .args(["-append", &self.kernel_parameters])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        for name in ["console", "output", "code"] {
            emulator
                .arg("-serial")
                .arg(format!("file:{}", path(name).display()));
        }
        let process = emulator.spawn().map_err(|source| {
            let error = Error::new(ErrorKind::NotFound, format!("cannot start {EMULATOR}"));
            let hint = "install Debian's package qemu-system-x86";
            error.with_hint(hint).with_source(source)
        })?;
        let output = tokio::time::timeout(
            time_limit * MAX_SLOWDOWN + BOOT_TIMEOUT,
            process.wait_with_output(),
        )
        .await;
        let read = |name: &str| {
            let bytes = fs::read(path(name)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let mut console = read("console");
        if let Ok(output) = output {
            console += &String::from_utf8_lossy(&output.map_err(vm_error)?.stderr);
        }
        Ok(VmResult {
            exit_code: read("code").trim().parse().ok(),
            output: read("output"),
            console,
            elapsed: start.elapsed(),
        })
    }

    fn kernel_image(&self) -> io::Result<PathBuf> {
        let images = fs::read_dir(self.kernel.join("boot"))?.flatten();
        let mut images =
            images.filter(|file| file.file_name().to_string_lossy().starts_with("vmlinuz"));
        let image = images.next().map(|file| file.path());
        image.ok_or_else(|| not_found(format!("there is no kernel in {}", self.kernel.display())))
    }

    fn write_initramfs(&self, path: &Path, script: &str) -> io::Result<()> {
        let busybox = fs::read(BUSYBOX).map_err(|_| {
            not_found(format!(
                "{BUSYBOX} is missing: install Debian's package busybox-static"
            ))
        })?;
        let mut files = Files::from([
            ("/init".into(), (0o755, INIT.to_vec())),
            ("/vm/command".into(), (0o755, script.into())),
            (BUSYBOX.into(), (0o755, busybox)),
        ]);
        let mut module_list = String::new();
        for path in modules::load_order(&self.kernel.join("lib/modules"), &self.modules)? {
            let module = Path::new("/vm").join(path.file_name().unwrap_or_default());
            module_list += &format!("{}\n", module.display());
            files.insert(module, (0o644, fs::read(path)?));
        }
        files.insert("/vm/modules".into(), (0o644, module_list.into()));
        for program in &self.programs {
            files.insert(program.clone(), (0o755, read_stripped(program)?));
            for library in libraries::shared_libraries(program)? {
                files.insert(library.clone(), (0o755, fs::read(library)?));
            }
        }
        files.extend(self.files.clone());
        write_archive(&files, BufWriter::new(File::create(path)?))
    }
}

/// Reads a program without its debug information, which is most of the size of a test program.
fn read_stripped(program: &Path) -> io::Result<Vec<u8>> {
    let directory = TempDir::with_prefix("arpanet2-vm-")?;
    let stripped = directory.path().join("program");
    let output = Command::new("strip")
        .arg("--strip-debug")
        .arg("-o")
        .arg(&stripped)
        .arg(program)
        .output()?;
    if output.status.success() {
        return fs::read(&stripped);
    }
    // The program may be a script.
    fs::read(program)
}

/// The shell script that runs the command in the virtual machine.
fn command_script(
    environment: &BTreeMap<String, String>,
    arguments: &[&OsStr],
    time_limit: Duration,
) -> String {
    let mut script = String::from("#!/bin/busybox sh\n");
    for (name, value) in environment {
        script += &format!("export {name}={}\n", quote(value));
    }
    script += &format!("exec timeout -s KILL {}", time_limit.as_secs().max(1));
    for argument in arguments {
        script += &format!(" {}", quote(&argument.to_string_lossy()));
    }
    script + "\n"
}

/// Quotes an argument for a shell.
fn quote(argument: &str) -> String {
    format!("'{}'", argument.replace('\'', r"'\''"))
}

fn not_found(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, message)
}

fn vm_error(source: io::Error) -> Error {
    let kind = match source.kind() {
        io::ErrorKind::NotFound => ErrorKind::NotFound,
        _ => ErrorKind::Internal,
    };
    Error::new(kind, "cannot set up the virtual machine")
        .operation("run a virtual machine")
        .with_source(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_arguments_and_variables() {
        let arguments = ["/bin/echo", "it's", "a  b", "$HOME"].map(OsStr::new);
        let environment = BTreeMap::from([("A".to_owned(), "1 'x'".to_owned())]);
        let expected = "#!/bin/busybox sh\nexport A='1 '\\''x'\\'''\nexec timeout -s KILL 90 '/bin/echo' 'it'\\''s' 'a  b' '$HOME'\n";
        assert_eq!(
            command_script(&environment, &arguments, Duration::from_secs(90)),
            expected
        );
    }

    #[tokio::test]
    async fn reports_missing_files() {
        let kernel = tempfile::tempdir().unwrap();
        fs::create_dir_all(kernel.path().join("lib/modules")).unwrap();
        let vm = TestVm::new(kernel.path()).modules(["wireguard"]);
        let error = vm
            .run(&["/bin/true"], Duration::from_secs(1))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(
            source.contains("wireguard") || source.contains(BUSYBOX),
            "{source}"
        );
    }
}
