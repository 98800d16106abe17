//! A short set of tests on the engines that the other tests do not use.

/// Runs each test with its number of hosts on the installed engine, and on the containerd image store.
macro_rules! test_other_engines {
    ($($module:ident::$test:ident: $hosts:literal,)*) => {$(
        mod $test {
            use crate::test_lab::TestLab;

            #[test]
            fn with_installed_docker() {
                if let Some(lab) = TestLab::start_with_installed_docker($hosts) {
                    crate::$module::$test(lab);
                }
            }

            #[test]
            fn with_containerd_image_store() {
                if let Some(lab) = TestLab::start_with_containerd_image_store($hosts) {
                    crate::$module::$test(lab);
                }
            }
        }
    )*};
}

test_other_engines! {
    network_driver::connects_containers_on_all_engines: 3,
    docker_services::labels_register_services_that_follow_their_containers: 3,
    docker_services::only_the_creator_grants_privileges: 2,
}
