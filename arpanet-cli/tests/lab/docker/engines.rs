//! A short set of tests on the engines that the other tests do not use.

use super::engine_files;
use crate::test_lab::TestLab;
use crate::{docker_services, network_driver};

/// Runs each test with its number of hosts on the installed engine, and on the containerd image store.
macro_rules! test_other_engines {
    ($($module:ident::$test:ident: $hosts:literal,)*) => {$(
        mod $test {
            use super::*;

            #[test]
            fn with_installed_docker() {
                if let Some(lab) = TestLab::start_with_installed_docker($hosts) {
                    $module::$test(lab);
                }
            }

            #[test]
            fn with_containerd_image_store() {
                if let Some(lab) = TestLab::start_with_containerd_image_store($hosts) {
                    $module::$test(lab);
                }
            }
        }
    )*};
}

test_other_engines! {
    network_driver::connects_containers_on_all_engines: 3,
    docker_services::labels_register_services_that_follow_their_containers: 3,
    docker_services::only_the_creator_grants_privileges: 2,
    engine_files::check_hosts_file: 1,
    engine_files::check_own_mount_namespace: 1,
}
