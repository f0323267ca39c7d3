# Everything that CI checks, without changing a file.
verify:
    cargo fmt --all --check
    .ci/python
    .ci/javascript
    .ci/dependencies
    cargo clippy --workspace --all-targets --locked -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
    cargo test --workspace --locked

# The package under real systemd, in an emulated guest. Needs root and QEMU; not part of CI.
test-systemd *scenarios:
    python3 -B tests/systemd/run.py {{scenarios}}

# An arm64 worker under QEMU in an x86-64 cluster, by default with the binaries of `just dist`. Not part of CI.
test-arm64 x86="target/x86_64-unknown-linux-gnu/dist" arm64="target/aarch64-unknown-linux-gnu/dist":
    tests/arm64/run "{{x86}}" "{{arm64}}"

# Mixed clusters of the current build with the first and the last release.
compat *options: (compat-with "a29bf41" options) (compat-with "bcc92d44" options)

# Mixed clusters of the current build with every release.
compat-all *options: (compat-with "a29bf41" options) (compat-with "5349b65" options) (compat-with "8d48eca" options) (compat-with "18cb03b1" options) (compat-with "82acd390" options) (compat-with "bcc92d44" options)

# Mixed clusters of the current build with one release. LONGSHORE_OLD and LONGSHORE_NEW may name prebuilt ones.
compat-with release *options:
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --locked
    old=$(tests/compat/build-old {{release}}) && LONGSHORE_OLD=$old LONGSHORE_NEW=${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/debug/longshore} \
        PYTHONPATH=tests/compat python3 -B -m unittest -v test_mixed {{options}}

# Records tests/compat/a29bf41 with release 0.1.0. Parts: archives, troy, folders, interface.
fixtures *parts:
    old=$(tests/compat/build-old a29bf41 longshore-flow) && LONGSHORE_OLD=$old python3 -B tests/compat/record.py {{parts}}

# Records tests/compat/5349b65 with release 0.2.0. Parts: folders, interface.
fixtures-0-2 *parts:
    old=$(tests/compat/build-old 5349b65) && LONGSHORE_OLD=$old python3 -B tests/compat/record_0_2.py {{parts}}

# Records tests/compat/8d48eca with release 0.3.0. Parts: archives, folders, interface.
fixtures-0-3 *parts:
    old=$(tests/compat/build-old 8d48eca) && LONGSHORE_OLD=$old python3 -B tests/compat/record_0_3.py {{parts}}

# Records tests/compat/18cb03b1 with release 0.4.0.
fixtures-0-4:
    old=$(tests/compat/build-old 18cb03b1) && LONGSHORE_OLD=$old python3 -B tests/compat/record_0_4.py

# Records tests/compat/bcc92d44 with release 0.4.2, which has the features of 0.3.0. Parts: archives, folders, interface.
fixtures-0-4-2 *parts:
    old=$(tests/compat/build-old bcc92d44) && LONGSHORE_OLD=$old python3 -B tests/compat/record_0_3.py {{parts}}

# The release build, and the README's first example with it.
release:
    .ci/try-it cargo run --release --locked --

# Formats, and applies what clippy can fix automatically.
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# Rewrites docs/openapi.json and the table of routes in docs/api.md.
openapi:
    WRITE_OPENAPI=1 cargo test --locked -p longshore-api --test api documents

# Rewrites docs/commands.md.
commands:
    WRITE_COMMANDS=1 cargo test --locked --bin longshore reference

# A whole cluster with the greeter app.
dev:
    cargo run -- dev examples/greeter

# Checks the dependencies for security advisories. Needs the network, so it is not part of CI.
advisories:
    .ci/dependencies advisories

# The release files for amd64 and arm64, in target/packages. docs/install.md lists the tools.
dist *architectures:
    packaging/dist {{architectures}}

# Only the Debian package, for this machine and its glibc, in target/.
package:
    cargo build --profile dist --locked --no-default-features -p longshore -p longshore-flow
    DEB_COMPRESSION=-Zxz packaging/build-deb "${CARGO_TARGET_DIR:-target}/dist/longshore" "${CARGO_TARGET_DIR:-target}"

alias package-flow := package

# Injects mixed faults on workers. The full-disk fault needs root.
chaos minutes="30" seed="1":
    LONGSHORE_CHAOS_MINUTES={{minutes}} LONGSHORE_CHAOS_SEED={{seed}} cargo test --workspace --locked --test e2e chaos:: -- --nocapture

# The word count over 100,000 records, and the chat, under faults. The full-disk fault needs root.
topic-faults:
    LONGSHORE_FULL=slow cargo test --workspace --locked --test e2e -- topics::faults:: topics::chat:: --nocapture --test-threads 1

# Troy's tests of moving vnodes and of an outage, at full size. Needs root.
test-troy:
    cargo build --locked -p longshore-flow
    LONGSHORE_FULL=slow cargo test --workspace --locked --test e2e -- troy::vnodes:: troy::outage:: --nocapture --test-threads 1

# Measures examples/chat over HTTP against its limits. LONGSHORE_NEW may name a prebuilt binary.
chat-load *options:
    [ -n "${LONGSHORE_NEW:-}" ] || cargo build --release --locked
    PYTHONPATH=tests/compat python3 -B tests/chat/load.py "${LONGSHORE_NEW:-${CARGO_TARGET_DIR:-target}/release/longshore}" {{options}}
