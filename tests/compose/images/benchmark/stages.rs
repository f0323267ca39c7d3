//! Divides the time of an update into stages, by what the sender, the worker and the engine show to the outside.

use super::line::Line;
use crate::harness::compose::Fleet;
use std::time::{Duration, SystemTime};

/// Prints the stages of the `apply` that began at `start`, and returns the time until the service's container started.
pub(super) fn print_stages(fleet: &Fleet, api: &Line, service: &str, start: SystemTime) -> Duration {
    let from_nanos = |nanos: &str| SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos.parse().unwrap());
    let parse = |time: &str| from_nanos(&fleet.engine.shell(&format!("date +%s%N -d {time}")));
    let requests = Vec::from_iter(api.requests.lock().unwrap().drain(..).filter(|(time, _)| *time >= start));
    let first = |part: &str| requests.iter().find(|(_, line)| line.contains(part)).unwrap().0;
    let last_upload = requests.iter().rposition(|(_, line)| line.contains("/uploads/")).unwrap();
    let log = fleet.worker.log();
    let received = log.lines().rfind(|line| line.contains("received archive")).unwrap();
    let loads = fleet.engine.shell("docker events --since 1h --until 0s --filter event=load --format '{{.TimeNano}}'");
    let inspect = format!("docker inspect -f '{{{{.State.StartedAt}}}}' {}", fleet.container(service));
    let stages = [
        ("saving and packing", first("/signature")),
        ("comparing", first("/uploads/")),
        ("uploading and storing", requests[last_upload + 1].0),
        ("downloading and unpacking", parse(received.split(' ').next().unwrap())),
        ("loading the image", from_nanos(loads.lines().last().unwrap())),
        ("replacing the container", parse(&fleet.engine.shell(&inspect))),
    ];
    let mut previous = start;
    for (name, end) in stages {
        println!("  {name}: {:.2} s", end.duration_since(previous).unwrap_or_default().as_secs_f64());
        previous = end;
    }
    previous.duration_since(start).unwrap()
}
