# Everything that CI checks, without changing a file.
verify:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --locked -- -D warnings
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
    cargo test --workspace --locked

# The package under real systemd, in an emulated guest. Needs root and QEMU; not part of CI.
test-systemd *scenarios:
    python3 -B tests/systemd/run.py {{scenarios}}

# Formats, and applies what clippy can mend by itself.
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# A whole cluster with the greeter app.
dev:
    cargo run -- dev examples/greeter

# Advisories, licences, sources of the dependencies (needs cargo-deny).
deny:
    cargo deny check

# The Debian package, in target/.
package:
    cargo build --release --locked
    packaging/build-deb

# The Debian package of the runtime for Troy, in target/.
package-flow:
    cargo build --release --locked -p longshore-flow
    packaging/build-flow-deb
