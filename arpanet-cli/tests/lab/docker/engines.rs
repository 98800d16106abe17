//! A short set of tests on the engines that the other tests do not use.

use super::engine_files;
use crate::test_lab::TestLab;
use crate::{docker_services, network_driver};

/// Runs each test with its number of hosts on the installed engine, and on the containerd image store.
macro_rules! test_other_engines {
    ($($module:ident::$test:ident: $hosts:literal,)*) => {$(
        mod $test {
            use super::*;

            #[arpanet_live::needs(docker)]
            #[test]
            fn with_installed_docker() {
                $module::$test(TestLab::start_with_installed_docker($hosts));
            }

            #[arpanet_live::needs(docker, current-docker)]
            #[test]
            fn with_containerd_image_store() {
                $module::$test(TestLab::start_with_containerd_image_store($hosts));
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
