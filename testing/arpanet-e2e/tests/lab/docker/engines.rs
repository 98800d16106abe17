//! A short set of tests on the installed engine, which is old and has the classic image store.

use super::engine_files;
use crate::test_lab::TestLab;
use crate::{docker_services, network_driver};

/// Runs each test with its number of hosts.
macro_rules! test_installed_engine {
    ($($module:ident::$test:ident: $hosts:literal,)*) => {$(
        #[arpanet_live::needs(docker)]
        #[test]
        fn $test() {
            $module::$test(TestLab::start_with_installed_docker($hosts));
        }
    )*};
}

test_installed_engine! {
    network_driver::connects_containers_on_all_engines: 3,
    docker_services::labels_register_services_that_follow_their_containers: 3,
    docker_services::only_the_creator_grants_privileges: 2,
    engine_files::check_hosts_file: 1,
    engine_files::check_own_mount_namespace: 1,
}
