//! The classic stack in containers, whose start systemd orders after that of the service.

use std::path::Path;

use arpanet_test_support::weave_router;

use super::machine::NetworkStack::{Ifupdown, Networkd};
use super::machine::{self, FETCH, create_cluster};
use super::service::INSTALL;
use crate::consul_container::{IMAGE, import_script};
use crate::test_lab::{consul_program, weave_image_script};

/// Removes a capability of weave's container that the machines do not have.
const INSTALL_RUNC_WRAPPER: &str = r#"cat > /usr/local/bin/runc <<'END'
#!/bin/sh
sed -i 's/"CAP_SYS_MODULE",//g' config.json 2>/dev/null
exec /usr/sbin/runc "$@"
END
chmod +x /usr/local/bin/runc"#;

#[arpanet_live::needs(consul, systemd)]
#[test]
fn images_of_weave_and_consul_return_after_restarts() {
    let consul = consul_program();
    let [mut first, second] = machine::start([Ifupdown, Networkd]);
    first.share(&consul, "consul");
    first.share(Path::new(weave_router::SCRIPT), "weaver");
    first.share(&std::env::current_exe().unwrap(), "program");
    for machine in [&first, &second] {
        machine.run(INSTALL);
        machine.run(
            "mkdir /srv/weave /etc/arpanet2; ln -s /release/weaver /release/program /srv/weave",
        );
        machine.run(INSTALL_RUNC_WRAPPER);
        machine.run(&import_script(Path::new("/release/consul")));
        machine.run(&weave_image_script("box", Path::new("/srv/weave/weaver")));
        machine.run(&format!(
            "printf 'weave_image = \"weaver:test\"\nconsul_image = \"{IMAGE}\"\n' > /etc/arpanet2/config.toml
            arpanet2 setup --stack classic"
        ));
    }
    create_cluster(&first, &second);
    for restart in [
        "arpanet2 stop; timeout 25 systemctl start arpanet2",
        "timeout 40 systemctl restart docker",
    ] {
        first.run(restart);
        second.wait_until(FETCH);
    }
    first.reboot();
    second.wait_until(FETCH);
}
