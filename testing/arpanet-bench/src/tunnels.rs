//! Compares the TCP throughput between two nodes with the kernel's WireGuard and with the agent's.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_lab::TestVm;

use crate::failure::Outcome;
use crate::lab_hosts::LabHosts;
use crate::labs::{current_program, find_build, with_labs};
use crate::output::print_result;

const MEBIBYTE: usize = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct TunnelArgs {
    /// Run in an emulator with this kernel from .ci/kernel. Its clock counts instructions
    #[arg(long)]
    kernel: Option<PathBuf>,
    /// The size of each transfer
    #[arg(long, default_value_t = 2048)]
    mebibytes: usize,
    /// A build of arpanet2
    program: PathBuf,
}

pub(crate) async fn run(args: TunnelArgs) -> Result<()> {
    let (program, mebibytes) = (find_build(&args.program)?, args.mebibytes);
    if let Some(kernel) = args.kernel {
        return run_in_emulator(kernel, &program, mebibytes).await;
    }
    with_labs(async |labs| {
        for tunnel in ["kernel", "user", "user", "kernel"] {
            let measure = move |hosts: &LabHosts| gigabits_per_second(hosts, tunnel, mebibytes);
            let rate = labs.measure_build(&program, 2, false, measure).await?;
            print_result(&format!("{tunnel}: {rate:.3} Gbit/s"))?;
        }
        Ok(())
    })
    .await
}

async fn run_in_emulator(kernel: PathBuf, program: &Path, mebibytes: usize) -> Result<()> {
    let benchmark = current_program()?;
    let vm = TestVm::new(kernel)
        .memory(2048)
        .modules(["wireguard", "tun", "veth", "bridge", "overlay"])
        .program(&benchmark)
        .program(program)
        .program("/usr/bin/timeout");
    let size = format!("--mebibytes={mebibytes}");
    let command = [
        benchmark.as_os_str(),
        "tunnels".as_ref(),
        size.as_ref(),
        program.as_os_str(),
    ];
    let result = vm.run(&command, Duration::from_secs(900)).await?;
    print_result(result.output.trim_end())?;
    if result.exit_code != Some(0) {
        let message = format!("the benchmark failed in the emulator:\n{}", result.console);
        return Err(Error::new(ErrorKind::Internal, message));
    }
    Ok(())
}

fn gigabits_per_second(hosts: &LabHosts, tunnel: &str, mebibytes: usize) -> Outcome<f64> {
    hosts.arpanet2(1, &format!("boot 0.1 Apples --tunnel {tunnel}"))?;
    let seed = LabHosts::ip(1);
    hosts.arpanet2(
        2,
        &format!("server 0.2 Apples 0.1 {seed} --tunnel {tunnel}"),
    )?;
    let address = "10.255.0.1:5001";
    let listener = hosts.namespace(1)?.run(|| TcpListener::bind(address))??;
    let mut sender = hosts.namespace(2)?.run(|| TcpStream::connect(address))??;
    let (mut receiver, _) = listener.accept()?;
    let (data, mut buffer) = (vec![0x5A; MEBIBYTE], vec![0; MEBIBYTE]);
    let started = Instant::now();
    std::thread::spawn(move || (0..mebibytes).try_for_each(|_| sender.write_all(&data)));
    (0..mebibytes).try_for_each(|_| receiver.read_exact(&mut buffer))?;
    Ok((mebibytes * MEBIBYTE * 8) as f64 / started.elapsed().as_secs_f64() / 1e9)
}
