# Runs all CI checks without modifying any file.
verify:
    cargo fmt --all --check
    .ci/python
    .ci/javascript
    .ci/scripts
    .ci/dependencies
    .ci/site
    cargo clippy --workspace --all-targets --locked -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
    cargo test --workspace --locked
    .ci/size --check "${CARGO_TARGET_DIR:-target}/debug/longshore"

# Runs the unit tests, the state tests and a short simulation, with an incremental build.
quick:
    cargo test --config .cargo/quick.toml --workspace --locked --quiet --lib \
        --test events --test placer --test retries --test ring --test scripts --test services --test topics

# Tests the package under real systemd in an emulated guest. Requires root and QEMU; not part of CI.
test-systemd *scenarios:
    python3 -B tests/systemd/run.py {{scenarios}}

# Boots 200 copies of one image without a network, and admits them with a script.
test-first-boot:
    LONGSHORE_FULL=slow cargo test --workspace --locked --test e2e fleet::first_boot::copies

# Tests an emulated arm64 worker in an x86-64 cluster, by default with the binaries from `just dist`. Not part of CI.
test-arm64 x86="target/x86_64-unknown-linux-gnu/dist" arm64="target/aarch64-unknown-linux-gnu/dist":
    tests/arm64/run "{{x86}}" "{{arm64}}"

# Tests mixed clusters of the current build with the oldest and the latest release.
compat *pattern: (compat-with "a29bf41" pattern) (compat-with "f70df9eb" pattern)

# Tests mixed clusters of the current build with every release.
compat-all *pattern: (compat-with "a29bf41" pattern) (compat-with "5349b65" pattern) (compat-with "8d48eca" pattern) (compat-with "18cb03b1" pattern) (compat-with "82acd390" pattern) (compat-with "bcc92d44" pattern) (compat-with "16bcc626" pattern) (compat-with "f70df9eb" pattern)

# Tests mixed clusters of the current build with one release. Set LONGSHORE_OLD and LONGSHORE_NEW to use prebuilt binaries.
compat-with release *pattern:
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --locked
    old=$(tests/compat/build-old {{release}}) && LONGSHORE_OLD=$old LONGSHORE_NEW=${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/debug/longshore} \
        tests/compat/run-mixed {{quote(pattern)}}

# Records tests/compat/COMMIT with that release, as root. Parts: archives, troy, data_dirs, interface, usage; by default all that it has.
fixtures commit *parts:
    PYTHONPATH=tests/compat python3 -B -m recorder {{commit}} {{parts}}

# Builds in release mode and runs the README's first example.
release:
    .ci/try-it cargo run --release --locked --

# Prints the size of the release binary, and its largest parts.
size:
    #!/bin/sh
    set -eu
    binary="${CARGO_TARGET_DIR:-target}/release/longshore"
    cargo rustc --release --locked --no-default-features --bin longshore -- -C strip=debuginfo
    strip -o "$binary.stripped" "$binary"
    wc -c "$binary.stripped"
    .ci/size "$binary"

# Formats the code and applies clippy's automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Regenerates docs/openapi.json and the route table in docs/reference/api.md.
openapi:
    WRITE_OPENAPI=1 cargo test --locked -p longshore-api --lib openapi
    WRITE_OPENAPI=1 cargo test --locked -p longshore-api --test api documents

# Regenerates docs/reference/commands.md.
commands:
    WRITE_COMMANDS=1 cargo test --locked -p longshore-cli --lib reference

# Builds the manual as a site in target/site, and checks its links. Requires mdBook 0.5.
site:
    .ci/site

# Starts a local development cluster with the greeter app.
dev:
    cargo run -- dev examples/greeter

# Checks the dependencies for security advisories. Requires network access, so it is not part of CI.
advisories:
    .ci/dependencies advisories

# Builds the amd64 and arm64 release files in target/packages. docs/internals/releasing.md lists the required tools.
dist *architectures:
    packaging/dist {{architectures}}

# Installs the tools for `just dist`. Requires root on Debian 12.
dist-tools:
    packaging/tools

# Builds only the client's tarball for this machine, in target/packages. The one for macOS is built this way.
dist-client:
    cargo build --locked --profile client -p longshore-cli
    packaging/build-client "${CARGO_TARGET_DIR:-target}/client/longshore-cli" "${CARGO_TARGET_DIR:-target}/packages"
    packaging/checksums "${CARGO_TARGET_DIR:-target}/packages"

# Installs this machine's files from target/packages, and runs an example with each. Requires root on Linux.
test-dist:
    tests/dist/run "${CARGO_TARGET_DIR:-target}/packages"

# Runs end-to-end tests with the client as their command line.
test-client *filters="cli:: fleet::exec fleet::shell fleet::files fleet::forward flows::apply flows::data_transfer":
    LONGSHORE_TEST_CLIENT=1 cargo test --workspace --locked --test version --test e2e -- {{filters}}

# Compiles the client for macOS without linking it, which needs Apple's SDK. Requires cargo-zigbuild and that Rust target.
check-macos:
    PATH="$(realpath -m "${CARGO_TARGET_DIR:-target}")/dist-tools/bin:$PATH" cargo-zigbuild check --locked --target aarch64-apple-darwin -p longshore-cli

# Prints the notes of a release. Fails if the tag does not name this checkout's version.
release-notes tag:
    @packaging/release-notes {{quote(tag)}}

# Publishes target/packages as the GitHub release of a tag. Requires gh.
publish tag:
    packaging/publish {{quote(tag)}} "${CARGO_TARGET_DIR:-target}/packages"

# Builds only the Debian package, for this machine's architecture and glibc, in target/.
package:
    cargo build --profile dist --locked --no-default-features -p longshore
    cargo build --profile dist --locked --no-default-features -p longshore-flow
    DEB_COMPRESSION=-Zxz packaging/build-deb "${CARGO_TARGET_DIR:-target}/dist/longshore" "${CARGO_TARGET_DIR:-target}"

alias package-flow := package

# Runs the soak tests, which the suite lists as ignored, and the randomized unit tests at full size. Requires root and two idle cores.
soak:
    cargo test --workspace --locked --test e2e -- --ignored --test-threads 2 --skip flows::shop::outages:: --skip compose::benchmark:: --skip compose::oracle:: --skip compose::postgres:: --skip guides::monitoring::
    cargo test --workspace --locked --test quick -- --ignored
    LONGSHORE_FULL=slow cargo test --workspace --locked --lib --test placer -- schedules:: log::tests::crash::

# Injects mixed faults on workers. The faults of disks require root and loop devices.
chaos minutes="30" seed="1":
    LONGSHORE_CHAOS_MINUTES={{minutes}} LONGSHORE_CHAOS_SEED={{seed}} cargo test --workspace --locked --test e2e chaos:: -- --include-ignored --nocapture

# Measures memory and descriptors after rounds of deploys, secret changes and queued commands, and seconds of rest.
leaks rounds="2000" rest="600":
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --locked
    PYTHONPATH=tests/compat python3 -B tests/leaks/leaks.py "${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/debug/longshore}" {{rounds}} {{rest}}

# Simulates rollouts, secrets and faults with this range of seeds. A single seed, such as 17..18, prints its trace.
simulate seeds="0..100000":
    LONGSHORE_SIMULATION_SEEDS={{seeds}} cargo test --config .cargo/simulation.toml --locked -p longshore-worker -p longshore-features --lib tasks::simulation -- --nocapture

# Changes examples/shop on three sites, one offline and one at 2 Mbit/s, and prints the outages. Requires PostgreSQL.
test-shops:
    cargo test --workspace --locked --test e2e flows::shop::outages:: -- --ignored --nocapture

# Follows the database guide, whose till sells through a rotation and a schema change. Requires root and PostgreSQL.
test-database:
    cargo test --workspace --locked --test e2e cli::guides::database:: -- --ignored

# Takes PostgreSQL in a Compose project through its adoption, changes, outages and a replaced machine. Requires root and PostgreSQL.
test-compose-shops:
    cargo test --workspace --locked --test e2e apps::compose::postgres:: -- --ignored --nocapture

# Takes one project through the same mishaps by hand and as a task, with this range of seeds. Requires root.
test-compose-oracle seeds="1..11":
    LONGSHORE_ORACLE_SEEDS={{seeds}} cargo test --workspace --locked --test e2e apps::compose::oracle:: -- --ignored --nocapture

# Follows the guide to logs and metrics across an outage. Requires root. The packages are unpacked, since installing them would start servers.
test-monitoring:
    #!/bin/sh
    set -eu
    packages=$(realpath -m "${CARGO_TARGET_DIR:-target}/monitoring")
    if [ ! -d "$packages" ]; then
        download=$(mktemp -d)
        (cd "$download" && apt-get download -qq systemd systemd-journal-remote libsystemd-shared libmicrohttpd12 libcurl4 prometheus prometheus-node-exporter)
        mkdir -p "$download/root/usr/bin" "$download/root/usr/lib" "$(dirname "$packages")"
        ln -s usr/bin usr/lib "$download/root"
        for package in "$download"/*.deb; do
            dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C "$download/root"
        done
        mv "$download/root/usr" "$packages"
        rm -r "$download"
    fi
    LONGSHORE_TEST_MONITORING=$packages cargo test --workspace --locked --test e2e guides::monitoring:: -- --ignored --nocapture

# Runs the container tests against Podman, except those that restart the engine. Requires root and aardvark-dns. PREFIX: micromamba create -p PREFIX -c conda-forge podman
test-podman prefix:
    LONGSHORE_TEST_PODMAN={{prefix}} cargo test --workspace --locked --test e2e -- apps::docker:: apps::compose:: --skip oracle:: --skip power_cut

# Compares a Compose project's start, change, idle cost and adoption with doing the same by hand. Requires root.
bench-compose:
    cargo test --release --workspace --locked --test e2e apps::compose::benchmark:: -- --ignored --nocapture --test-threads 1

# Runs the tests of services with failing nodes and 1,000 stalled connections, against time limits. Requires root.
test-services:
    LONGSHORE_FULL=1 cargo test --workspace --locked --test e2e services:: -- --include-ignored --nocapture --test-threads 1

# Runs the word count (100,000 records) and the chat example under faults. The full-disk fault requires root.
topic-faults:
    LONGSHORE_FULL=slow cargo test --workspace --locked --test e2e -- topics::faults:: topics::chat:: --include-ignored --nocapture --test-threads 1

# Runs Troy's tests of vnode migration, outages and bad lines at full size. Requires root.
test-troy:
    cargo build --locked -p longshore-flow
    LONGSHORE_FULL=slow cargo test --workspace --locked --test e2e -- troy::vnodes:: troy::outage:: troy::bad_lines:: --include-ignored --nocapture --test-threads 1
    cargo test --workspace --locked --test program brokers:: -- --ignored

# Tests the `elastic` sink against a real server. PREFIX: micromamba create -p PREFIX -c conda-forge opensearch=2.19 openjdk=21
test-opensearch prefix:
    troy/tests/with-opensearch {{prefix}} cargo test --locked -p longshore-flow --test program opensearch:: -- --ignored

# Load-tests examples/chat over HTTP against its limits. Set LONGSHORE_NEW to use a prebuilt binary.
chat-load *options:
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --release --locked
    PYTHONPATH=tests/compat python3 -B tests/chat/load.py "${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/release/longshore}" {{options}}

# Drains a backlog over 512 kbit/s through HTTP, MQTT, JetStream and a topic. Requires root, mosquitto and nats-server.
drain *options:
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --locked -p longshore -p longshore-flow
    PYTHONPATH=tests/compat python3 -B tests/drain/drain.py "${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/debug/longshore}" {{options}}

# Measures the downloads of differences. Needs npm, zstd, and two versions of postgresql-15 in apt's lists.
bench-delta *options:
    #!/bin/sh
    set -eu
    target="${CARGO_TARGET_DIR:-target}"
    pairs="$target/pairs"
    mkdir -p "$pairs"
    for version in 4.0.9 4.1.0; do
        [ -d "$pairs/node-red-$version" ] || npm install --silent --ignore-scripts --omit=optional --prefix "$pairs/node-red-$version" "node-red@$version"
    done
    versions=$(apt-cache madison postgresql-15 | awk '/Packages/ { print $3 }' | sort -uV | tail -2)
    for version in $versions; do
        (cd "$pairs" && apt-get download "postgresql-15=$version" && dpkg-deb -x postgresql-15_"$version"_*.deb "postgresql-$version")
    done
    # An archive takes no link that leaves it.
    find "$pairs" \( -xtype l -o -lname '/*' \) -delete
    cargo build --locked --release -p longshore -p longshore-bench
    "$target/release/longshore-bench" delta --pair "$pairs/node-red-4.0.9" "$pairs/node-red-4.1.0" \
        --pair $(printf "$pairs/postgresql-%s " $versions) {{options}}
