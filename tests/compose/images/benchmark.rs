//! Counts the bytes of image updates on the sender's and the site's line beside `docker push` and `docker pull`, times
//! one update on slow lines, and measures what large images cost.

use super::{IMAGE, start_registry};
use crate::harness::cluster::WSS_PORT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, Cli, memory_kib, wait_for};
use crate::harness::workers::wait_responsive;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

const APP: (&str, &str) = ("app.toml", "runtime = 'compose'\n[flows.main]\npack_images = true\n");
const THIN_BYTES_PER_SECOND: u64 = 250_000;
/// 20 Mbit/s.
const SLOW_BYTES_PER_SECOND: u64 = 2_500_000;
/// The update that is timed on lines of that rate.
const TIMED_UPDATE: &str = "one line in a large layer";
const CUTS: u64 = 10;

/// A proxy through which the worker or the client reaches the control node.
#[derive(Default)]
struct Line {
    /// In both directions.
    bytes: AtomicU64,
    /// Unless it is 0, the bytes per second in each direction.
    rate: AtomicU64,
    /// Unless it is 0, a connection is cut after this many bytes while any cuts are left.
    cut_after: AtomicU64,
    cuts: AtomicU64,
}

impl Line {
    fn relay(&self, mut from: impl Read, mut into: impl Write) {
        let (mut buffer, mut carried) = ([0; 16_384], 0);
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && into.write_all(&buffer[..count]).is_ok()
        {
            self.bytes.fetch_add(count as u64, Relaxed);
            if let rate @ 1.. = self.rate.load(Relaxed) {
                thread::sleep(Duration::from_secs_f64(count as f64 / rate as f64));
            }
            let cut_after = self.cut_after.load(Relaxed);
            if cut_after > 0 {
                carried += count as u64;
                if carried > cut_after && self.cuts.load(Relaxed) < CUTS {
                    self.cuts.fetch_add(1, Relaxed);
                    break;
                }
            }
        }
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
                thread::spawn(move || {
                    line.relay(&from, &into);
                    drop((from.shutdown(Shutdown::Both), into.shutdown(Shutdown::Both)));
                });
            }
        }
    });
    fleet.worker.start(&[]);
    wait_responsive(&fleet.single, "worker-1");
    (fleet, line)
}

/// Makes the fleet's commands go through a line. Returns that in two parts: up to the cluster, and down from it.
fn relay_api(fleet: &mut Fleet) -> [Arc<Line>; 2] {
    let (socket, api) = (fleet.single.dir.path().join("relay.sock"), fleet.single.socket());
    let (listener, lines) = (UnixListener::bind(&socket).unwrap(), [Arc::<Line>::default(), Arc::default()]);
    let shared = lines.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let control = UnixStream::connect(&api).unwrap();
            let directions = [(client.try_clone().unwrap(), control.try_clone().unwrap()), (control, client)];
            for ((from, into), line) in directions.into_iter().zip(shared.clone()) {
                thread::spawn(move || {
                    line.relay(&from, &into);
                    drop(into.shutdown(Shutdown::Both));
                });
            }
        }
    });
    fleet.cli = Cli::for_socket(&socket);
    lines
}

/// Runs a command that reaches the registry on the engine's loopback, and returns its bytes and its time.
fn transfer(packer: &Engine, command: &str, is_slow: bool) -> (u64, Duration) {
    let pid = packer.process.id();
    let (read, tc) =
        (format!("awk '/lo:/ {{ print $2 }}' /proc/{pid}/net/dev"), format!("nsenter --net --target {pid} tc qdisc"));
    if is_slow {
        packer.shell(&format!("{tc} add dev lo root tbf rate {SLOW_BYTES_PER_SECOND}bps burst 128kb latency 400ms"));
    }
    let start = Instant::now();
    let bytes = wait_for(command, || {
        packer.try_shell(&format!("before=$({read}); {command} >&2 && echo $(($({read}) - before))"))
    });
    let time = start.elapsed();
    if is_slow {
        packer.shell(&format!("{tc} del dev lo root"));
    }
    (bytes.parse().unwrap(), time)
}

/// Builds and pushes an image for each version from its layers, and leaves none of them in the engine. Returns the bytes
/// and the time of each push.
fn publish(packer: &Engine, versions: &[(&str, &str)]) -> Vec<(u64, Duration)> {
    let files = std::env::var("LONGSHORE_IMAGE_FILES").unwrap();
    packer.shell(&format!(
        "cp -a {files} files; cd files; cp -a new/node-red edited; sed -i '2i // edited' edited/node_modules/node-red/red.js
        mkdir top; cp -r new/node-red/node_modules/express/lib top"
    ));
    let mut pushes = Vec::new();
    for (number, (name, layers)) in versions.iter().enumerate() {
        let copies = Vec::from_iter(layers.split(' ').enumerate().map(|(depth, it)| format!("COPY {it} /opt/{depth}")))
            .join("\n");
        packer.shell(&format!(
            "echo 'FROM box:1\n{copies}' | docker build --provenance=false -t {IMAGE}{number} -f - files"
        ));
        pushes.push(transfer(packer, &format!("docker push {IMAGE}{number}"), *name == TIMED_UPDATE));
    }
    packer.shell("docker builder prune -af; docker image prune -af");
    pushes
}

fn project(number: usize) -> String {
    format!("services:\n  web: {{image: '{IMAGE}{number}', init: true, command: sleep 900}}\n")
}

/// Returns the bytes on the site's line during an `apply`.
fn update((fleet, line): &(Fleet, Arc<Line>), packer: &Engine, number: usize) -> u64 {
    let before = line.bytes.load(Relaxed);
    assert_applied(
        fleet.apply_with(packer, &[APP, ("compose.yaml", &project(number))], &["--deadline=10m"]),
        true,
        &[],
    );
    line.bytes.load(Relaxed) - before
}

/// Returns the time of `up -d` for a version, on the engine that has pulled it.
fn start_by_hand(packer: &Engine, number: usize) -> Duration {
    fs::write(packer.dir.path().join("compose.yaml"), project(number)).unwrap();
    let start = Instant::now();
    packer.compose(".", "-p by-hand up -d");
    start.elapsed()
}

/// Returns how long after `start` the site's container has started.
fn time_until_started(fleet: &Fleet, start: SystemTime) -> Duration {
    let read = format!("date +%s.%N -d $(docker inspect -f '{{{{.State.StartedAt}}}}' {})", fleet.container("web"));
    let started = SystemTime::UNIX_EPOCH + Duration::from_secs_f64(fleet.engine.shell(&read).parse().unwrap());
    started.duration_since(start).unwrap()
}

#[test]
#[ignore = "a benchmark; run `just bench images`"]
fn bytes_beside_docker_push_and_pull() {
    let node_red = [
        ("the first version of Node-RED", "old/base node old/node-red"),
        ("Node-RED 4.0.9 to 4.1.0", "old/base node new/node-red"),
        (TIMED_UPDATE, "old/base node edited"),
        ("a small top layer", "old/base node edited top"),
    ];
    let postgres = [
        ("the first version of PostgreSQL", "old/base old/postgres"),
        ("a minor release of PostgreSQL", "new/base new/postgres"),
    ];
    for versions in [&node_red[..], &postgres] {
        let (packer, mut site) = (Engine::second(), start_site());
        let api = relay_api(&mut site.0);
        let _registry = start_registry(&packer);
        let pushes = publish(&packer, versions);
        let mut sizes = Vec::new();
        for (number, ((name, _), (pushed, push_time))) in versions.iter().zip(pushes).enumerate() {
            let is_timed = *name == TIMED_UPDATE;
            let (pulled, pull_time) = transfer(&packer, &format!("docker pull {IMAGE}{number}"), is_timed);
            let by_hand = push_time + pull_time + start_by_hand(&packer, number);
            for line in api.iter().chain([&site.1]) {
                line.rate.store(if is_timed { SLOW_BYTES_PER_SECOND } else { 0 }, Relaxed);
            }
            let (start, sent) = (SystemTime::now(), update(&site, &packer, number));
            let [up, down] = api.each_ref().map(|line| line.bytes.swap(0, Relaxed));
            println!("{name}:");
            println!(
                "  the sender: {up} bytes up, {down} down, docker push {pushed}, ratio {:.4}",
                up as f64 / pushed as f64
            );
            println!("  the site: {sent} bytes, docker pull {pulled}, ratio {:.4}", sent as f64 / pulled as f64);
            if is_timed {
                println!("  at 20 Mbit/s: {:.1?}, push, pull and up {by_hand:.1?}", time_until_started(&site.0, start));
            }
            sizes.push(sent);
        }
        if versions == postgres {
            let thin = start_site();
            update(&thin, &packer, 0);
            thin.1.rate.store(THIN_BYTES_PER_SECOND, Relaxed);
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
