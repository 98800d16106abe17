//! Compares the TCP throughput between two nodes with the kernel's WireGuard and with the agent's.
//!
//! Needs root and WireGuard in the kernel, unless it runs in a virtual machine.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use arpanet_cli::block_on;
use arpanet_lab::{HostSupervisorCommand, Lab, LabConfig, TestVm};
use clap::Parser;

const MEBIBYTE: usize = 1 << 20;

#[derive(Debug, Parser)]
struct TunnelArgs {
    /// Run in an emulator with this kernel from .ci/kernel. Its clock counts instructions
    #[arg(long)]
    kernel: Option<PathBuf>,
    /// The size of each transfer
    #[arg(long, default_value_t = 2048)]
    mebibytes: usize,
    /// A build of arpanet2
    program: PathBuf,
}

/// Removes the hosts when it is dropped.
struct HostPair(Lab);

impl Drop for HostPair {
    fn drop(&mut self) {
        block_on(self.0.down()).unwrap();
    }
}

fn gigabits_per_second(program: &Path, tunnel: &str, mebibytes: usize) -> f64 {
    let directory = std::env::temp_dir().join(format!("arpanet-tunnels-{}", std::process::id()));
    let supervisor = HostSupervisorCommand::new(program, ["host-supervisor"]);
    let hosts = HostPair(block_on(Lab::up(LabConfig::new(directory, supervisor), 2)).unwrap());
    let commands = [
        ("node1", "boot 0.1 Apples"),
        ("node2", "server 0.2 Apples 0.1 192.168.8.120"),
    ];
    let [first, second] = commands.map(|(host, line)| {
        let mut arguments = vec![program.to_str().unwrap()];
        arguments.extend(line.split(' ').chain(["--tunnel", tunnel]));
        let output = hosts.0.output(host, &arguments).unwrap();
        assert!(output.status.success(), "{host}: {output:?}");
        hosts.0.namespace(host).unwrap()
    });
    let address = "10.255.0.1:5001";
    let listener = first.run(|| TcpListener::bind(address)).unwrap().unwrap();
    let mut sender = second.run(|| TcpStream::connect(address)).unwrap().unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    let (data, mut buffer) = (vec![0x5A; MEBIBYTE], vec![0; MEBIBYTE]);
    let started = Instant::now();
    std::thread::spawn(move || (0..mebibytes).try_for_each(|_| sender.write_all(&data)));
    (0..mebibytes).for_each(|_| receiver.read_exact(&mut buffer).unwrap());
    (mebibytes * MEBIBYTE * 8) as f64 / started.elapsed().as_secs_f64() / 1e9
}

fn main() {
    let args = TunnelArgs::parse();
    let program = args.program.canonicalize().unwrap();
    if let Some(kernel) = args.kernel {
        let benchmark = std::env::current_exe().unwrap();
        let vm = TestVm::new(kernel)
            .memory(2048)
            .modules(["wireguard", "tun", "veth", "bridge", "overlay"])
            .program(&benchmark)
            .program(&program);
        let size = format!("--mebibytes={}", args.mebibytes);
        let command = [benchmark.as_os_str(), size.as_ref(), program.as_os_str()];
        let result = block_on(vm.run(&command, Duration::from_secs(900))).unwrap();
        print!("{}", result.output);
        assert_eq!(result.exit_code, Some(0), "{}", result.console);
        return;
    }
    for tunnel in ["kernel", "user", "user", "kernel"] {
        println!(
            "{tunnel}: {:.3} Gbit/s",
            gigabits_per_second(&program, tunnel, args.mebibytes)
        );
    }
}
