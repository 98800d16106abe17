//! Runs the tests of the overlay in a virtual machine whose kernel has WireGuard, because not every host has it.

use std::io::Write;
use std::time::Duration;

use arpanet_lab::TestVm;
use arpanet_testkit::prerequisites;

/// Allows for a busy machine.
const VM_TIMEOUT: Duration = Duration::from_secs(600);
/// For the conformance tests of redirects, refusals and ingress.
const NETFILTER_MODULES: &str = "vxlan nf_conntrack_netlink nft_chain_nat nft_ct nft_fib_ipv4 nft_masq nft_nat nft_numgen nft_reject_ipv4 nft_socket";
/// This test, those for a kernel without WireGuard, and slow ones that do not depend on the kernel's tunnel.
const SKIPPED_TESTS: &[&str] = &[
    "kernel_vm::",
    "_no_wireguard",
    "isolation::",
    "endpoints::",
    "tunnel_calls::",
    "cleanup::",
    "host_network::",
];

#[arpanet_live::needs(qemu)]
#[tokio::test]
async fn passes_with_kernel_wireguard_in_a_vm() {
    let kernel = prerequisites::guest_kernel().unwrap();
    let tests = std::env::current_exe().unwrap();
    let vm = TestVm::new(kernel)
        .modules(["wireguard", "tun", "veth", "bridge"])
        .modules(NETFILTER_MODULES.split(' '))
        .program(&tests)
        .env("ARPANET_LIVE", "root,wireguard");
    let mut command = vec![
        tests.as_os_str(),
        "overlay::".as_ref(),
        "--include-ignored".as_ref(),
    ];
    for name in SKIPPED_TESTS {
        command.extend(["--skip", *name].map(std::ffi::OsStr::new));
    }
    let run = vm.run(&command, VM_TIMEOUT).await.unwrap();
    let summary = run.assert_success();
    assert!(!summary.contains(" 0 passed"), "{summary}");
    // `eprintln!` would be captured for tests that pass.
    let _ = writeln!(std::io::stderr(), "{summary}");
}
