//! Tests of the virtual machine with Debian's kernel.

use std::time::Duration;

use arpanet_lab::TestVm;
use arpanet_testkit::prerequisites;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A virtual machine with the kernel in `ARPANET_KERNEL`.
fn test_vm() -> TestVm {
    TestVm::new(prerequisites::guest_kernel().unwrap())
}

#[arpanet_live::needs(qemu)]
#[tokio::test]
async fn runs_a_command_with_kernel_modules() {
    let vm = test_vm();
    let vm = vm
        .modules(["wireguard", "dummy"])
        .program("/usr/sbin/ip")
        .file("/etc/message", 0o600, "it's here\n")
        .env("GREETING", "good  day");
    let script = "cat /etc/message; echo \"$GREETING\"; echo aside >&2; stat -c %a /etc/message
        /usr/sbin/ip link add wg0 type wireguard && /usr/sbin/ip -o link show wg0
        /usr/sbin/ip link add quiet type dummy && cat /sys/class/net/lo/operstate
        exit 3";
    let result = vm
        .run(&["/bin/busybox", "sh", "-c", script], TIMEOUT)
        .await
        .unwrap();
    assert_eq!(result.exit_code, Some(3), "{result:?}");
    let (start, rest) = result.output.split_once("wg0: ").unwrap();
    assert!(
        start.starts_with("it's here\ngood  day\naside\n600\n"),
        "{result:?}"
    );
    assert!(rest.contains("POINTOPOINT"), "{result:?}");
    assert!(rest.ends_with("unknown\n"), "{result:?}");
}

#[arpanet_live::needs(qemu)]
#[tokio::test]
async fn kills_a_command_at_its_time_limit() {
    let vm = test_vm();
    let time_limit = Duration::from_secs(1);
    let command = ["/bin/busybox", "sh", "-c", "echo started; sleep 600"];
    let result = vm.run(&command, time_limit).await.unwrap();
    assert_eq!(result.exit_code, Some(128 + 9), "{result:?}");
    assert_eq!(result.output, "started\n");
}

#[arpanet_live::needs(qemu)]
#[tokio::test]
async fn distinguishes_a_kernel_panic_from_a_failed_command() {
    let vm = test_vm();
    let crash = "echo 1 > /proc/sys/kernel/sysrq; echo c > /proc/sysrq-trigger";
    let result = vm
        .run(&["/bin/busybox", "sh", "-c", crash], TIMEOUT)
        .await
        .unwrap();
    assert_eq!(result.exit_code, None, "{result:?}");
    assert!(result.console.contains("Kernel panic"), "{result:?}");
}
