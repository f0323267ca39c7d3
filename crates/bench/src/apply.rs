//! `apply`: measures applying a file whose instances are all running already, on three control nodes. The time includes
//! process startup and packing.

use crate::args::{Build, Timing};
use crate::cluster::{Cluster, temporary_dir};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use longshore_wire::Transport;
use serde_json::Value;
use std::fmt::Write as _;
use std::fs;
use std::time::Instant;

const INSTANCES_PER_APP: u32 = 10;
/// The number of instances in a `--quick` smoke test.
const QUICK_INSTANCES: u32 = 3;
/// The flow exits at once, so that idle processes do not load the machine.
const MANIFEST: &str = "[flows.main]\nentry = [\"./run.sh\"]\nargs.site = \"\"\n";

/// Runs the `apply` benchmark with a file of `instances` unchanged instances.
pub(crate) async fn apply(instances: u32, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let [build] = builds else { anyhow::bail!("this benchmark measures one build; omit --against") };
    let instances = if timing.quick { QUICK_INSTANCES } else { instances };
    let dir = temporary_dir(None)?;
    let mut text = "name = \"bench\"\n".to_owned();
    for number in 0..instances {
        let app = format!("app-{}", number / INSTANCES_PER_APP);
        write!(text, "[flows.site-{number}]\napp = \"{app}\"\nargs.site = \"{number}\"\n")?;
        let app = dir.path().join(app);
        fs::create_dir_all(&app)?;
        fs::write(app.join("app.toml"), MANIFEST)?;
        fs::write(app.join("run.sh"), "#!/bin/sh\n")?;
        fs::set_permissions(app.join("run.sh"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    }
    let file = dir.path().join("apply.toml");
    fs::write(&file, text)?;
    let apply = ["apply", "-f", &file.to_string_lossy()];

    let mut cluster = Cluster::start(build, None, 3, &[Transport::Tls]).await?;
    cluster.add_worker("worker", Transport::Tls, None).await?;
    cluster.run(&apply).await?;
    let mut case = Case::new(
        format!("apply of {instances} unchanged instances"),
        "ms",
        PrimaryMetric::Rate,
        &[Comparison::Baseline("flow list")],
    );
    for _ in 0..timing.rounds {
        let start = Instant::now();
        let output = cluster.command(0, &apply).output().await?;
        let apply_time = start.elapsed();
        anyhow::ensure!(output.status.success(), "apply failed: {}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout)?;
        anyhow::ensure!(report["unchanged"] == instances, "apply found unexpected changes: {report}");
        let start = Instant::now();
        cluster.run(&["flow", "list"]).await?;
        case.add_round([apply_time, start.elapsed()].map(|time| Sample::value(time.as_secs_f64() * 1000.0)).to_vec());
    }
    Ok(vec![case])
}
