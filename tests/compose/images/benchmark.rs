//! Counts the bytes of image updates on the sender's and the site's line beside `docker push` and `docker pull`, times
//! one update on slow lines, and measures what large images cost.

mod half_core;
mod line;
mod stages;

use super::{IMAGE, start_registry};
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, memory_kib, wait_for};
use half_core::HalfCore;
use line::{CUTS, Line, relay_api, start_site};
use stages::print_stages;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, thread};

const APP: (&str, &str) = ("app.toml", "runtime = 'compose'\n[flows.main]\npack_images = true\n");
const THIN_BYTES_PER_SECOND: u64 = 250_000;
/// 20 Mbit/s.
const SLOW_BYTES_PER_SECOND: u64 = 2_500_000;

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
fn publish(packer: &Engine, versions: &[(&str, &str)], is_slow: impl Fn(usize) -> bool) -> Vec<(u64, Duration)> {
    let files = std::env::var("LONGSHORE_IMAGE_FILES").unwrap();
    packer.shell(&format!(
        "cp -a {files} files; cd files; cp -a new/node-red edited; sed -i '2i // edited' edited/node_modules/node-red/red.js
        cp -a edited again; sed -i '2i // again' again/node_modules/node-red/red.js
        mkdir top; cp -r new/node-red/node_modules/express/lib top"
    ));
    let mut pushes = Vec::new();
    for (number, (_, layers)) in versions.iter().enumerate() {
        let copies = Vec::from_iter(layers.split(' ').enumerate().map(|(depth, it)| format!("COPY {it} /opt/{depth}")))
            .join("\n");
        packer.shell(&format!(
            "echo 'FROM box:1\n{copies}' | docker build --provenance=false -t {IMAGE}{number} -f - files"
        ));
        pushes.push(transfer(packer, &format!("docker push {IMAGE}{number}"), is_slow(number)));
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

#[test]
#[ignore = "a benchmark; run `just bench images`"]
fn time_of_one_line_beside_docker_push_and_pull() {
    let versions = [
        ("the first version", "old/base node new/node-red"),
        ("one line at 20 Mbit/s", "old/base node edited"),
        ("the same with half a core at the site", "old/base node again"),
    ];
    let (packer, mut site) = (Engine::second(), start_site());
    let api = relay_api(&mut site.0);
    let _registry = start_registry(&packer);
    let pushes = publish(&packer, &versions, |number| number > 0);
    transfer(&packer, &format!("docker pull {IMAGE}0"), false);
    start_by_hand(&packer, 0);
    update(&site, &packer, 0);
    for line in api.iter().chain([&site.1]) {
        line.rate.store(SLOW_BYTES_PER_SECOND, Relaxed);
    }
    for (number, (name, _)) in versions.iter().enumerate().skip(1) {
        let limit = |pids: &[u32]| (number == 2).then(|| HalfCore::limit(pids));
        // The packer's engine stands for the site's while it pulls and starts.
        let limited = limit(&[packer.process.id()]);
        let (_, pull) = transfer(&packer, &format!("docker pull {IMAGE}{number}"), true);
        let (push, up) = (pushes[number].1, start_by_hand(&packer, number));
        drop(limited);
        let by_hand = push + pull + up;
        println!("{name}:\n  push {push:.1?}, pull {pull:.1?} and up {up:.1?}: {by_hand:.1?}");
        packer.shell("sync");
        let _limited = limit(&[site.0.worker.pid(), site.0.engine.process.id()]);
        let start = SystemTime::now();
        update(&site, &packer, number);
        let time = print_stages(&site.0, &api[0], "web", start);
        println!("  apply: {time:.1?}, ratio {:.2}", time.div_duration_f64(by_hand));
    }
}

#[test]
#[ignore = "a benchmark; run `just bench images`"]
fn bytes_beside_docker_push_and_pull() {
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
        let (packer, mut site) = (Engine::second(), start_site());
        let api = relay_api(&mut site.0);
        let _registry = start_registry(&packer);
        let pushes = publish(&packer, versions, |_| false);
        let mut sizes = Vec::new();
        for (number, ((name, _), (pushed, _))) in versions.iter().zip(pushes).enumerate() {
            let (pulled, _) = transfer(&packer, &format!("docker pull {IMAGE}{number}"), false);
            let sent = update(&site, &packer, number);
            let [up, down] = api.each_ref().map(|line| line.bytes.swap(0, Relaxed));
            println!("{name}:");
            println!(
                "  the sender: {up} bytes up, {down} down, docker push {pushed}, ratio {:.4}",
                up as f64 / pushed as f64
            );
            println!("  the site: {sent} bytes, docker pull {pulled}, ratio {:.4}", sent as f64 / pulled as f64);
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
        let (mut fleet, line) = start_site();
        let api = relay_api(&mut fleet);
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
        fleet.engine.shell("sync");
        let (start, before) = (SystemTime::now(), line.bytes.load(Relaxed));
        let memory = peak_memory(&fleet);
        let (time, sent) = (start.elapsed().unwrap(), line.bytes.load(Relaxed) - before);
        let kept = fleet.engine.shell(&format!("du -sm {}/worker-1 | cut -f1", fleet.single.dir.path().display()));
        let archive = fleet.cli.json(&["app", "list"])[0]["size"].as_u64().unwrap() >> 20;
        println!(
            "an archive of {archive} MiB: {time:.1?}, {sent} bytes, peaks of {memory:?} MiB; the worker keeps {kept} MiB"
        );
        print_stages(&fleet, &api[0], "app", start);
    }
}
