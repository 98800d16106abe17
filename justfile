# `just ci` runs the lints for Rust and the quick level of the tests.

# Runs lab tests. `--test program` and `--test examples` make cargo build `arpanet2` and the examples, which these tests run.
lab := "cargo test --workspace --test lab --test program --test examples"

ci: fmt clippy doc test

fmt:
    cargo fmt --all --check

# Tests always unwind. With another setting for programs, each crate would be checked twice.
clippy:
    CARGO_PROFILE_DEV_PANIC=unwind cargo clippy --workspace --all-targets --all-features --locked -- -D warnings

doc:
    CARGO_PROFILE_DEV_PANIC=unwind RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --all-features --locked

# Checks the script of the web page. Needs Node.js.
page:
    cd clients/arpanet-ui && npm ci --ignore-scripts --no-audit --no-fund && npm run check

# Runs the quick level of the tests.
test:
    .ci/tests

# Runs all tests. Those that need root fail instead of being skipped. Needs root.
test-live:
    ARPANET_LIVE=root .ci/tests --full

# Stops clusters of the first release, and starts them with the present program. Needs root, Docker, mmdebstrap and systemd-container.
test-first-release:
    ARPANET_CONSUL=$(.ci/consul) ARPANET_ROOTFS=$(.ci/rootfs) \
        ARPANET_FIRST_RELEASE=$(.ci/previous-release 0975601) \
        {{lab}} first_release -- --ignored

# Guards the names and state files of a release, and makes it the previous one. Needs root, micromamba and what .ci/packages installs.
add-release COMMIT:
    .ci/add-release {{COMMIT}}

deny:
    cargo deny check

# Packages all crates, and builds each package on its own, as publishing does.
package:
    cargo package --workspace --exclude arpanet-bench --locked

demo:
    cargo run -p arpanet-cli -- demo

# Builds static programs, tarballs, Debian packages, SBOMs and checksums into target/dist-files. See CONTRIBUTING.md.
dist *ARCHITECTURES:
    packaging/dist {{ARCHITECTURES}}

# Runs the tests on machines with systemd. Needs root, mmdebstrap and systemd-container.
test-systemd:
    ARPANET_ROOTFS=$(.ci/rootfs) .ci/tests systemd::

# Updates docs/reference/cli.md from the help texts.
cli-reference:
    ARPANET_UPDATE_DOCS=1 cargo test -p arpanet-cli --lib reference_matches_the_help
    ARPANET_UPDATE_DOCS=1 cargo test -p arpanet-node --lib reference_matches_the_template

# Updates docs/reference/openapi.json and http-api.md from the routes.
api-reference:
    ARPANET_UPDATE_DOCS=1 cargo test -p arpanet-node --lib reference_matches_the_routes

# Draws the output of the demo for the README. Needs root.
demo-picture:
    cargo build --release --bin arpanet2
    (echo '$ sudo arpanet2 demo'; target/release/arpanet2 demo 2>/dev/null) | .ci/terminal-picture arpanet2 demo > docs/images/demo.svg

# Draws the picture of Compose in README.md. Needs root, Docker, nginx, Redis and PostgreSQL.
compose-picture:
    cargo build --release --bin arpanet2
    .ci/compose-picture target/release/arpanet2 "$(.ci/docker)" > docs/images/compose.svg

# Takes the screenshot of the web page in README.md. Needs what compose-picture needs, Chromium and the font Inter.
ui-picture:
    cargo build --release --bin arpanet2
    .ci/ui-picture target/release/arpanet2 "$(.ci/docker)" docs/images/ui.png

# Starts and stops 200 containers, agents and engines at random for five minutes, then compares their state. Needs root and Docker.
churn SEED="1":
    ARPANET_LIVE=root,docker ARPANET_CHURN={{SEED}} {{lab}} churn -- --ignored --nocapture

# Runs docker-py's integration tests on an engine, through the overlay API and through the cluster endpoint. Needs root, Docker, pip, python3-docker, python3-paramiko and python3-pytest-timeout.
docker-py:
    pip download --quiet --no-deps --no-binary docker --dest target/docker-py docker==5.0.3
    tar -xzf target/docker-py/docker-5.0.3.tar.gz -C target/docker-py
    ARPANET_LIVE=root,docker ARPANET_DOCKER=$(.ci/docker) ARPANET_DOCKER_PY=$PWD/target/docker-py/docker-5.0.3 \
        {{lab}} docker_py -- --ignored --nocapture --test-threads 1

# Compares arpanet2 with other products, and updates docs/performance.md and the chart. Needs root and an otherwise idle machine.
bench *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) ARPANET_CONSUL=$(.ci/consul) ARPANET_WIREGUARD_GO=$(.ci/wireguard-go) \
        target/release/arpanet-bench {{ARGS}}
    [ -n "{{ARGS}}" ] || ARPANET_DOCKER=$(.ci/docker) target/release/arpanet-bench --endpoint
    [ -n "{{ARGS}}" ] || target/release/arpanet-bench --ingress
    [ -n "{{ARGS}}" ] || target/release/arpanet-bench --relay

# Compares the label arpanet.url with a Caddyfile. With `--print`, it does not change docs/performance.md. Needs root, Pebble, wrk, h2load and micromamba.
bench-https *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) ARPANET_CADDY=$(.ci/conda)/bin/caddy target/release/arpanet-bench --https {{ARGS}}

# Compares backups with plain restic. With `--print`, it does not change docs/performance.md. Needs root, micromamba and 5 GB in TMPDIR.
bench-backups *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) ARPANET_RESTIC=$(.ci/conda)/bin/restic target/release/arpanet-bench --backups {{ARGS}}

# Compares how long a move stops a container with the previous release, which it builds unless ARPANET_BASELINE has its program. With `--print`, it does not change docs/performance.md. Needs root, nginx, Redis, PostgreSQL and 8 GB in /var/tmp.
bench-moves *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) ARPANET_BASELINE=${ARPANET_BASELINE:-$(ARPANET_PROFILE=release .ci/previous-release)} \
        target/release/arpanet-bench --moves {{ARGS}}

# Compares a search in 1 GB of kept logs with zstdgrep. With `--print`, it does not change docs/performance.md. Needs root and zstd.
bench-logs *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) target/release/arpanet-bench --logs {{ARGS}}

# The part of `bench` that compares ingress with HAProxy. With `--print`, it does not change docs/performance.md. Needs HAProxy.
bench-ingress *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench --ingress {{ARGS}}

# The part of `bench` that measures the cluster endpoint. With `--print`, it does not change docs/performance.md. Needs nginx, Redis, PostgreSQL and OpenBSD's nc.
bench-endpoint *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) target/release/arpanet-bench --endpoint {{ARGS}}

# Measures the web page with a large simulated cluster, and prints the table of docs/performance.md. Needs Chromium and chromedriver.
bench-ui:
    cargo bench -p arpanet-ui --bench large_cluster

# Measures idle costs and the cost of events. ARGS can name other builds to compare with, or `--page docs/performance.md`. Needs root and Docker.
bench-costs *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench costs {{ARGS}} target/release/arpanet2

# Runs each command, route and view with 3, 30 and 300 projects. ARGS can be `--sizes 3,30`, `--rows TEXT` or `--page docs/performance.md`. Needs root, Pebble, Chromium, chromedriver, jq and micromamba.
bench-projects *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    ARPANET_DOCKER=$(.ci/docker) ARPANET_CADDY=$(.ci/conda)/bin/caddy ARPANET_RESTIC=$(.ci/conda)/bin/restic \
        target/release/arpanet-bench projects {{ARGS}} target/release/arpanet2

# Compares the kernel's WireGuard with the agent's. Needs root and WireGuard in the kernel, or `--kernel`.
bench-tunnels *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench tunnels {{ARGS}} target/release/arpanet2

# Counts failed lookups and measures TCP pauses while an agent restarts. ARGS are those of bench-costs. Needs root and Docker.
bench-restarts *ARGS:
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench restarts {{ARGS}} target/release/arpanet2

# Updates the table and the chart from docs/benchmark.json, without measuring.
bench-redraw:
    cargo run -p arpanet-bench -- --redraw

# Simulates failures in virtual time, with 2,000 seeds beginning with SEED.
chaos SEED="1":
    ARPANET_CHAOS={{SEED}}:2000 cargo test --release -p arpanet-gossip --test integration simulation::chaos
    ARPANET_CHAOS={{SEED}}:2000 cargo test -p arpanet-core --test integration simulated::chaos

# Causes failures on four simulated hosts with real agents, for some minutes. Needs root and an otherwise idle machine.
chaos-lab SEED="1" STEPS="120":
    ARPANET_LIVE=root ARPANET_CHAOS_LAB={{SEED}}:{{STEPS}} {{lab}} chaos::hosts_recover_within -- --ignored --nocapture

# The same with a Docker engine on each host, which is killed, too. Needs root and Docker.
chaos-engines SEED="1" STEPS="48":
    ARPANET_LIVE=root,docker ARPANET_CHAOS_LAB={{SEED}}:{{STEPS}} {{lab}} chaos::engines -- --nocapture

# Fails, patches and replaces the hosts of examples/postgres in COUNT random orders, and prints the pauses of writes. Needs root and `eval "$(.ci/downloads)"`.
chaos-postgres SEED="1" COUNT="10":
    ARPANET_LIVE=root,docker,current-docker,clients,conda,python ARPANET_CHAOS={{SEED}}:{{COUNT}} {{lab}} postgres::sequences -- --nocapture

# Starts a container on each of 1,000 simulated nodes with the real cluster logic.
simulate-1000:
    cargo test --release -p arpanet-core --test integration many_nodes -- --ignored

# Runs 30 simulated hosts with real agents. Needs root.
lab-30:
    ARPANET_LIVE=root {{lab}} thirty_hosts -- --ignored --nocapture

# Simulates clusters of up to 5,000 nodes, measures DNS with a large catalog, and counts the costs of the endpoint. Needs 13 GB of memory.
bench-scale:
    cargo bench -p arpanet-gossip --bench scale
    cargo bench -p arpanet-dns
    cargo test -p arpanet-endpoint --test simulated costs_with -- --ignored --nocapture

# Compares arpanet2 with Docker Swarm on the same engines, and the Docker API on the overlay with a socket. Needs root and Docker.
bench-docker ROUNDS="10":
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench --print --rounds {{ROUNDS}} --systems arpanet2,driver,swarm --metrics container-start,docker-run,running-to-dns,attach
    cargo bench -p arpanet-docker --bench api

# Compares a cluster that uses Consul with Consul alone. Needs root and Consul.
bench-consul ROUNDS="5":
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench --print --rounds {{ROUNDS}} --systems arpanet2-consul,consul --metrics cluster-creation,server-join,join,dns-throughput
    cargo bench -p arpanet-consul --bench overhead

# Compares joining a cluster that uses Weave with Weave alone. Needs root, and the path of `weaver` in ARPANET_WEAVER.
bench-weave ROUNDS="5":
    cargo build --release --bin arpanet2 --bin arpanet-bench
    target/release/arpanet-bench --print --rounds {{ROUNDS}} --systems weave,weave-router --metrics server-join,round-trip

# Runs each fuzz target for ten seconds.
fuzz-short:
    .ci/fuzz 10

# Runs each fuzz target for SECONDS.
fuzz SECONDS="600":
    .ci/fuzz {{SECONDS}}
