set positional-arguments

target := env("CARGO_TARGET_DIR", "target")
# Every test build names the whole workspace, so that all of them share their dependencies.
test := "cargo test --workspace --locked"
# The targets that have `test = false`: those that start a cluster, and those of the other two programs.
subjects := "--test browser --test cluster --test compat --test compose --test fleet --test network --test troy"
second_tier := subjects + " --test program --test quick"

[private]
default:
    @just --list --unsorted

# Runs the unit tests, the state tests and a short simulation, with an incremental build.
quick:
    {{test}} --config .cargo/quick.toml --quiet --lib \
        --test events --test placer --test replay --test retries --test ring --test scripts --test services --test topics

# Runs both tiers of the tests, as CI does.
test-all: && second-tier
    {{test}}

[private]
second-tier: binaries
    {{test}} --no-fail-fast {{second_tier}}
    LONGSHORE_SIMULATION_SEEDS=0..200 {{test}} --quiet --lib tasks::simulation::invariants

# Runs the end-to-end tests of both tiers whose names match. Takes the options of the test harness, such as --ignored.
e2e *filters: binaries
    {{test}} --no-fail-fast --test e2e {{subjects}} -- "$@"

# Cargo builds a package's programs only together with its own tests.
[private]
binaries:
    {{test}} --no-run --quiet --test '*'

# Runs the formatters and linters without modifying any file.
lint: lint-scripts lint-rust

[private]
lint-scripts:
    cargo fmt --all --check
    .ci/python
    .ci/javascript
    .ci/scripts
    .ci/dependencies
    .ci/site

# `--all-targets` omits the second tier. The last command checks the binary without the features that only tests enable.
[private]
lint-rust:
    cargo clippy --workspace --locked --quiet --all-targets -- -D warnings
    cargo clippy --workspace --locked --quiet --test '*' -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --locked --quiet --no-deps
    cargo check --locked --quiet

# Formats the code and applies clippy's automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo clippy --workspace --test '*' --fix --allow-dirty --allow-staged

# Regenerates docs/openapi.json, the route table and the reference of commands.
generate:
    WRITE_OPENAPI=1 WRITE_COMMANDS=1 {{test}} --quiet --lib -- openapi::generate:: args::reference::
    WRITE_OPENAPI=1 {{test}} --quiet --test api documents::

# Builds the manual as a site in target/site, and checks its links. Requires mdBook 0.5.
site:
    .ci/site

# Tests mixed clusters of this build with the first and the last release. PATTERN selects scenarios.
compat pattern="": (compat-with "first" pattern) (compat-with "last" pattern)

# The same with one release: a version, `first`, `last` or `all`.
compat-with release pattern="": binaries
    #!/bin/sh
    set -eu
    export LONGSHORE_NEW="${LONGSHORE_NEW:-{{target}}/debug/longshore}"
    commits=$(tests/compat/commits "$1")
    for commit in $commits; do
        old=$(tests/compat/build-old "$commit")
        LONGSHORE_OLD=$old tests/compat/run-mixed "$2"
    done

# Records a release's fixtures with that release, as root. Parts: archives, troy, images, data_dirs, restored, lifetime, interface, usage.
fixtures commit *parts:
    PYTHONPATH=tests/compat python3 -B -m recorder "$@"

# Simulates rollouts, secrets and faults with this range of seeds. A single seed, such as 17..18, prints its trace.
simulate seeds="0..100000":
    LONGSHORE_SIMULATION_SEEDS="$1" cargo test --config .cargo/simulation.toml --locked -p longshore-worker --lib tasks::simulation -- --nocapture

# Runs the long tests that the suite lists as ignored, and the randomized unit tests at full size. Requires root.
soak: (e2e "--ignored" "--test-threads=2" "--skip=benchmark::" "--skip=monitoring::" "--skip=oracle::" "--skip=postgres::" "--skip=shop::outages::")
    {{test}} --test quick -- --ignored
    LONGSHORE_FULL=slow {{test}} --lib --test placer -- schedules:: log::tests::crash::

# Injects mixed faults on workers. The faults of disks require root and loop devices.
chaos minutes="30" seed="1": binaries
    LONGSHORE_CHAOS_MINUTES="$1" LONGSHORE_CHAOS_SEED="$2" {{test}} --test fleet chaos:: -- --ignored --nocapture

# Runs every test that CI omits and that needs no idle machine, or these parts. `just nightly list` names them.
nightly *parts:
    @.ci/nightly "$@"

# Runs a measurement. `just bench list` names them.
bench name *options:
    @tests/bench/run "$@"

# Builds the amd64 and arm64 release files in target/packages. docs/internals/releasing.md lists the required tools.
dist *architectures:
    packaging/dist "$@"

# Builds only the Debian package, for this machine's architecture and glibc, in target/.
package:
    cargo build --profile dist --locked -p longshore
    cargo build --profile dist --locked -p longshore-flow
    DEB_COMPRESSION=-Zxz packaging/build-deb "{{target}}/dist/longshore" "{{target}}"
