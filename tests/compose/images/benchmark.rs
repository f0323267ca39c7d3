//! Counts the bytes of image updates on a site's line beside `docker pull`, and measures what large images cost.

use super::{IMAGE, start_registry};
use crate::harness::cluster::WSS_PORT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, memory_kib, wait_for};
use crate::harness::workers::wait_responsive;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs, thread};

const APP: (&str, &str) = ("app.toml", "runtime = 'compose'\n[flows.main]\npack_images = true\n");
const THIN_BYTES_PER_SECOND: f64 = 250_000.0;
const CUTS: u64 = 10;

/// A proxy through which the worker reaches its control node.
#[derive(Default)]
struct Line {
    /// In both directions.
    bytes: AtomicU64,
    /// Unless it is 0, the line is thin, and a connection is cut after this many bytes while any cuts are left.
    cut_after: AtomicU64,
    cuts: AtomicU64,
}

impl Line {
    fn relay(&self, mut from: &TcpStream, mut into: &TcpStream) {
        let (mut buffer, mut carried) = ([0; 16_384], 0);
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && into.write_all(&buffer[..count]).is_ok()
        {
            self.bytes.fetch_add(count as u64, Relaxed);
            let cut_after = self.cut_after.load(Relaxed);
            if cut_after > 0 {
                thread::sleep(Duration::from_secs_f64(count as f64 / THIN_BYTES_PER_SECOND));
                carried += count as u64;
                if carried > cut_after && self.cuts.load(Relaxed) < CUTS {
                    self.cuts.fetch_add(1, Relaxed);
                    break;
                }
            }
        }
        let _ = (from.shutdown(Shutdown::Both), into.shutdown(Shutdown::Both));
    }
}

fn start_site() -> (Fleet, Arc<Line>) {
    let (mut fleet, line) = (Fleet::start().unwrap(), Arc::new(Line::default()));
    let (subnet, shared) = (fleet.single.subnet, Arc::clone(&line));
    let listener = TcpListener::bind((subnet.host(60), 0)).unwrap();
    fleet.worker.kill();
    fleet.worker = fleet.worker.with_env("LONGSHORE_PROXY__URL", &format!("http://{}", listener.local_addr().unwrap()));
    thread::spawn(move || {
        for mut worker in listener.incoming().flatten() {
            BufReader::new(&worker).lines().map_while(Result::ok).find(String::is_empty);
            let Ok(control) = TcpStream::connect((subnet.host(1), WSS_PORT)) else { continue };
            worker.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (from, into) in [(worker.try_clone().unwrap(), control.try_clone().unwrap()), (control, worker)] {
                let line = Arc::clone(&shared);
                thread::spawn(move || line.relay(&from, &into));
            }
        }
    });
    fleet.worker.start(&[]);
    wait_responsive(&fleet.single, "worker-1");
    (fleet, line)
}

/// Builds and pushes an image for each version from its layers, and leaves none of them in the engine.
fn publish(packer: &Engine, versions: &[(&str, &str)]) {
    let files = std::env::var("LONGSHORE_IMAGE_FILES").unwrap();
    packer.shell(&format!(
        "cp -a {files} files; cd files; cp -a new/node-red edited; sed -i '2i // edited' edited/node_modules/node-red/red.js
        mkdir top; cp -r new/node-red/node_modules/express/lib top"
    ));
    for (number, (_, layers)) in versions.iter().enumerate() {
        let copies = Vec::from_iter(layers.split(' ').enumerate().map(|(depth, it)| format!("COPY {it} /opt/{depth}")))
            .join("\n");
        packer.shell(&format!(
            "echo 'FROM box:1\n{copies}' | docker build --provenance=false -t {IMAGE}{number} -f - files"
        ));
        wait_for("the registry", || packer.try_shell(&format!("docker push {IMAGE}{number}")));
    }
    packer.shell("docker builder prune -af; docker image prune -af");
}

/// Returns the bytes of a pull, which uses the engine's loopback.
fn pull(packer: &Engine, number: usize) -> u64 {
    let read = format!("awk '/lo:/ {{ print $2 }}' /proc/{}/net/dev", packer.process.id());
    packer
        .shell(&format!("before=$({read}); docker pull {IMAGE}{number} >&2; echo $(($({read}) - before))"))
        .parse()
        .unwrap()
}

/// Returns the bytes on the line during an `apply`.
fn update((fleet, line): &(Fleet, Arc<Line>), packer: &Engine, number: usize) -> u64 {
    let project = format!("services:\n  web: {{image: '{IMAGE}{number}', init: true, command: sleep 900}}\n");
    let before = line.bytes.load(Relaxed);
    assert_applied(fleet.apply_with(packer, &[APP, ("compose.yaml", &project)], &["--deadline=10m"]), true, &[]);
    line.bytes.load(Relaxed) - before
}

#[test]
#[ignore = "a benchmark; run `just bench images`"]
fn bytes_beside_docker_pull() {
    let node_red = [
        ("the first version of Node-RED", "old/base node old/node-red"),
        ("Node-RED 4.0.9 to 4.1.0", "old/base node new/node-red"),
        ("one line in a large layer", "old/base node edited"),
        ("a small top layer", "old/base node edited top"),
    ];
    let postgres = [
        ("the first version of PostgreSQL", "old/base old/postgres"),
        ("a minor release of PostgreSQL", "new/base new/postgres"),
    ];
    for versions in [&node_red[..], &postgres] {
        let (packer, site) = (Engine::second(), start_site());
        let _registry = start_registry(&packer);
        publish(&packer, versions);
        let mut sizes = Vec::new();
        for (number, (name, _)) in versions.iter().enumerate() {
            let (pulled, sent) = (pull(&packer, number), update(&site, &packer, number));
            println!("{name}: {sent} bytes, docker pull {pulled}, ratio {:.4}", sent as f64 / pulled as f64);
            sizes.push(sent);
        }
        if versions == postgres {
            let thin = start_site();
            update(&thin, &packer, 0);
            thin.1.cut_after.store(sizes[1] / (CUTS + 2), Relaxed);
            let sent = update(&thin, &packer, 1);
            assert_eq!(thin.1.cuts.load(Relaxed), CUTS);
            println!("the same with {CUTS} cuts: {sent} bytes, {:.3} times as many", sent as f64 / sizes[1] as f64);
        }
    }
}

/// Runs `apply` again, and returns the peak memory of the client, the control node and the worker in MiB.
fn peak_memory(fleet: &Fleet) -> [u64; 3] {
    let mut command = Command::new(BINARY);
    command
        .args(["--api", &fleet.cli.api, "apply", "--deadline=20m", "-f"])
        .arg(fleet.engine.dir.path().join("fleet.toml"));
    let (mut client, mut peak_kib) = (command.envs(fleet.engine.variables()).spawn().unwrap(), 0);
    while let Some((_, rest)) =
        fs::read_to_string(format!("/proc/{}/status", client.id())).unwrap().split_once("VmHWM:")
    {
        peak_kib = rest.split_whitespace().next().unwrap().parse().unwrap();
        thread::sleep(Duration::from_millis(100));
    }
    assert!(client.wait().unwrap().success());
    [peak_kib, memory_kib(fleet.single.control.pid(), "VmHWM"), memory_kib(fleet.worker.pid(), "VmHWM")]
        .map(|kib| kib >> 10)
}

#[test]
#[ignore = "a benchmark; run `just bench images`"]
fn memory_disk_and_time_of_large_images() {
    for mebibytes in [4, 400, 4096] {
        let (fleet, line) = start_site();
        let import = |name: &str, size: u64| {
            fleet.engine.shell(&format!(
                "head -c {size}M /dev/urandom > root/data; tar -c -C root . | zstd -1 | docker import - {name}"
            ));
            format!("  {name}: {{image: {name}, pull_policy: never, init: true, command: sleep 9000}}\n")
        };
        let services = ["a", "b", "c", "d"].map(|name| import(name, mebibytes / 4)).concat() + &import("app", 1);
        assert_applied(
            fleet.apply(&[APP, ("compose.yaml", &format!("services:\n{services}"))], &["--deadline=20m"]),
            true,
            &[],
        );
        import("app", 2);
        let (start, before) = (Instant::now(), line.bytes.load(Relaxed));
        let (memory, time, sent) = (peak_memory(&fleet), start.elapsed(), line.bytes.load(Relaxed) - before);
        let kept = fleet.engine.shell(&format!("du -sm {}/worker-1 | cut -f1", fleet.single.dir.path().display()));
        let archive = fleet.cli.json(&["app", "list"])[0]["size"].as_u64().unwrap() >> 20;
        println!(
            "an archive of {archive} MiB: {time:.1?}, {sent} bytes, peaks of {memory:?} MiB; the worker keeps {kept} MiB"
        );
    }
}
