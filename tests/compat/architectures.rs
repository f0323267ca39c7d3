//! `node upgrade` with a file for each architecture. `tests/arm64/run` does the same with a real arm64 worker.

use crate::harness::binaries::{EXEC_REAL_BINARY, fake_release, script};
use crate::harness::process::{Cli, Process, WAIT_TIMEOUT, stderr, wait_for};
use crate::harness::raw_client::{connect, run};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use bytes::Bytes;
use longshore_transport::{
    Identity, Keyring, Request, Secret, Session, SessionHandler, SessionOptions, client_handshake,
};
use longshore_wire::task::NodeState;
use longshore_wire::worker::{Attach, Report};
use longshore_wire::{Epoch, NodeId, RequestId, Role, Transport, class, encode};
use std::env::consts::ARCH;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// The `e_machine` code of IBM s390x in an ELF header.
const ELF_MACHINE_S390X: u8 = 22;
/// The `e_machine` code of 64-bit PowerPC in an ELF header.
const ELF_MACHINE_PPC64: u8 = 21;

/// Compiles an ELF binary for this machine that executes `script`. It is much smaller than the real binary.
fn compile_native_wrapper(script: &str) -> String {
    let source = format!("{script}.c");
    let binary = format!("{script}.elf");
    let main = format!("#include <unistd.h>\nint main(int argc, char **argv) {{ return execv({script:?}, argv); }}\n");
    fs::write(&source, main).unwrap();
    assert!(Command::new("cc").args(["-o", &binary, &source]).status().unwrap().success());
    binary
}

/// Writes the ELF header of a binary for another architecture, and returns its path.
fn write_foreign_elf(dir: &Path, machine: u8) -> String {
    let path = dir.join(format!("machine-{machine}"));
    fs::write(&path, [&b"\x7fELF\x02\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0"[..], &[machine]].concat()).unwrap();
    path.to_str().unwrap().to_owned()
}

fn start_worker(single: &SingleNode) -> Process {
    let mut process = worker(single, "w1", &single.wss_uri(), "");
    process.start(&[]);
    wait_responsive(single, "w1");
    process
}

/// Responds to every request with an empty success.
struct AcceptAll;

impl SessionHandler for AcceptAll {
    fn request(&self, _: &Session, request: Request) {
        request.reply(Ok(Bytes::new()));
    }
}

/// Registers the worker `board`, which reports `riscv64`.
async fn attach_board(single: &SingleNode) -> Session {
    let identity = Identity::new(NodeId::from_u128(7), Role::Worker, "test", "0");
    let secret = Secret::from_bytes(single.secret("worker.secret").as_bytes()).unwrap();
    let link = connect(single, Transport::Tcp).await;
    let authenticated = client_handshake(link, &identity, &Keyring::new(secret, "worker".to_owned())).await.unwrap();
    let session = Session::start(authenticated, SessionOptions::default(), Arc::new(AcceptAll));
    let attach = Attach {
        name: "board".to_owned(),
        boot: RequestId::from_u128(1),
        labels: Default::default(),
        platform: "arch=riscv64, os=linux".parse().unwrap(),
        release: "0".to_owned(),
        runtimes: Vec::new(),
        missing_runtimes: Vec::new(),
        epoch: Epoch(0),
        published: Vec::new(),
        ephemeral: false,
        level: 8,
        report: Report { state: NodeState::Ready, tasks: Vec::new(), archives: Vec::new() },
    };
    session.request(class::ATTACH, encode(&attach), WAIT_TIMEOUT).await.unwrap();
    session
}

/// Waits until the cluster knows the platform of the node `name`.
fn wait_platform(cli: &Cli, name: &str) {
    wait_for("the worker's platform", || {
        let node = cli.get(&format!("/v1/nodes/{name}"))?;
        if node["platform"].is_string() { Ok(()) } else { Err(node.to_string()) }
    });
}

/// Runs `node upgrade`, and returns its exit code, standard output and standard error.
fn upgrade(cli: &Cli, args: &[&str]) -> (Option<i32>, String, String) {
    let output = cli.run(&[&["node", "upgrade", "--timeout=90s"], args].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), stderr(&output))
}

#[test]
fn each_node_gets_the_file_for_its_architecture() {
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path();
    let worker = start_worker(&single);
    let good = compile_native_wrapper(&fake_release(dir, "good", 99, EXEC_REAL_BINARY));
    let other = write_foreign_elf(dir, ELF_MACHINE_S390X);
    wait_platform(&cli, "w1");
    // An operator's `arch` label does not affect the choice of binary.
    cli.text(&["node", "label", "w1", "arch=s390x"]);

    for (args, code, expected_error) in [
        (&[&*good, &*other, &*good][..], 2, &*format!("are both for {ARCH}")),
        (&[&good, &script(dir, "script", "true")], 2, "script is not an ELF binary"),
        (&[&good, &other, "w1", "--where", "role=worker"], 2, "either nodes or --where"),
        (&[&good, "Cargo.toml"], 3, "./Cargo.toml"),
        (
            &[&other, &write_foreign_elf(dir, ELF_MACHINE_PPC64)],
            1,
            &format!("no file matches the node's architecture, {ARCH}"),
        ),
    ] {
        let (exit, _, errors) = upgrade(&cli, args);
        assert!(exit == Some(code) && errors.contains(expected_error), "{args:?}: {exit:?}: {errors}");
    }

    run(async {
        let _board = attach_board(&single).await;
        wait_platform(&cli, "board");
    });
    let (exit, _, errors) = upgrade(&cli, &[&other, &good]);
    assert!(errors.contains("board: no file matches the node's architecture, riscv64"), "{errors}");
    assert!(exit == Some(1) && errors.contains("no node was restarted"), "{errors}");
    assert!(![&worker, &single.control].iter().any(|node| node.log().contains("restarting with the new binary")));

    let (exit, upgraded, errors) = upgrade(&cli, &[&other, &good, "--max-failures", "1"]);
    assert_eq!(upgraded, "control-1 | runs release 9.0.0\nw1 | runs release 9.0.0\n", "{errors}");
    assert!(exit == Some(1) && errors.contains("3 nodes: 2 done, 1 not done"), "{errors}");

    wait_responsive(&single, "w1");
    let runtime = compile_native_wrapper(&script(dir, "runtime", "echo longshore-flow 9"));
    let upgraded = cli.text(&["node", "upgrade", "--timeout=90s", &runtime, &other, "--where", "name=w1"]);
    assert_eq!(upgraded, "w1 | runs release 9 of longshore-flow in new tasks\n");
}
