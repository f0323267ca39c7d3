//! `troy`: measures a flow whose events pass through a topic on three control nodes, compared with the same flow
//! without the topic.

use crate::args::{Build, Timing};
use crate::cluster::{Cluster, temporary_dir};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use anyhow::Context as _;
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

/// The number of events per round. They fit within the default topic quota even if none is consumed.
const EVENTS: u32 = 500_000;
/// The number of events per round in quick mode.
const QUICK_EVENTS: u32 = 20_000;
const FLOW_TIMEOUT: Duration = Duration::from_secs(300);

/// The Troy source of the benchmarked flow. It reads a file, assigns a key to each event, runs the script of
/// `cargo bench -p longshore-flow`, and writes JSON lines to `/dev/null`. The first and the last event go to a TCP
/// socket instead, on which the benchmark times them.
const FLOW: &str = r#"
  define connector input from file
  with codec = "json", preprocessors = ["separate"], config = {"path": "INPUT", "mode": "read"} end;
  define connector output from file
  with codec = "json", postprocessors = ["separate"], config = {"path": "/dev/null", "mode": "append"} end;
  define connector stopwatch from tcp_client with codec = "json", config = {"url": "STOPWATCH"} end;
  define pipeline route pipeline
    define script s script
      let $cluster_topic = {"key": event.site};
      match event.id of case 0 => emit 0 => "mark" case _ => null end;
      event
    end;
    create script s;
    select event from in into s; select event from s into out; select event from s/mark into out/mark;
  end;
  define pipeline work pipeline
    define script s script
      let event.fahrenheit = event.celsius * 1.8 + 32;
      let event.level = match event of case %{celsius > 30} => "hot" case _ => "normal" end;
      match event.id of case LAST => emit 1 => "mark" case _ => null end;
      event
    end;
    create script s;
    select event from in into s; select event from s into out; select event from s/mark into out/mark;
  end;
  create connector input; create connector output; create connector stopwatch;
  create pipeline route; create pipeline work;
  connect /connector/input to /pipeline/route; connect /pipeline/work to /connector/output;
  connect /pipeline/route/mark to /connector/stopwatch; connect /pipeline/work/mark to /connector/stopwatch;
"#;
/// The Troy statement that connects the two pipelines directly.
const LOCAL: &str = "connect /pipeline/route to /pipeline/work;";
/// The Troy statements that connect the two pipelines through a topic.
const ROUTED: &str = r#"
  define connector topic from cluster_topic with codec = "json", config = {"topic": "routed"} end;
  create connector topic;
  connect /pipeline/route to /connector/topic; connect /connector/topic to /pipeline/work;
"#;

/// Runs the `troy` benchmark: the throughput of a flow with and without a topic.
pub(crate) async fn troy(timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let [build] = builds else { anyhow::bail!("this benchmark measures one build; omit --against") };
    let events = if timing.quick { QUICK_EVENTS } else { EVENTS };
    let stopwatch = TcpListener::bind("127.0.0.1:0").await?;
    let shared_dir = temporary_dir(None)?;
    let input = shared_dir.path().join("events");
    let app = shared_dir.path().join("speed");
    fs::write(&input, (0..=events).map(event).collect::<String>())?;
    // The task may run as another Unix user.
    fs::set_permissions(&shared_dir, Permissions::from_mode(0o755))?;
    let flow = FLOW.replace("LAST", &events.to_string()).replace("STOPWATCH", &stopwatch.local_addr()?.to_string());
    let flow = flow.replace("INPUT", &input.to_string_lossy());
    fs::create_dir(&app)?;
    let text = format!("define flow main flow {flow} {ROUTED} end; define flow local flow {flow} {LOCAL} end;");
    fs::write(app.join("main.troy"), text)?;

    let mut cluster = Cluster::start(build, None, 3, &[Transport::Tls]).await?;
    cluster.add_worker("worker", Transport::Tls, None).await?;
    cluster.run(&["app", "deploy", &app.to_string_lossy()]).await?;
    let local = [Comparison::Baseline("without the topic")];
    let mut case = Case::new("a flow through a topic to 64 vnodes", "events/s", PrimaryMetric::Rate, &local);
    for round in 0..timing.rounds {
        cluster.run(&["topic", "create", "routed", "--partitions=64", "--keep=consumed"]).await?;
        let mut figures = Vec::new();
        for (flow, on) in [("main", "--on=partitions:routed"), ("local", "--on=all")] {
            let name = format!("{flow}{round}");
            let flow = format!("speed/{flow}");
            let start = ["flow", "start", &flow, "--name", &name, on];
            let (_, time) = tokio::try_join!(cluster.run(&start), measure(&stopwatch))?;
            figures.push(Sample::value(f64::from(events) / time.as_secs_f64()));
            cluster.run(&["flow", "stop", &name, "--wait"]).await?;
            // Discard any connections that the flow opened before it stopped.
            while timeout(Duration::ZERO, stopwatch.accept()).await.is_ok() {}
        }
        case.add_round(figures);
        cluster.run(&["topic", "delete", "routed"]).await?;
    }
    Ok(vec![case])
}

/// Returns one sample sensor event as a JSON line.
fn event(id: u32) -> String {
    let site = id % 100;
    let celsius = id % 40;
    format!(r#"{{"id":{id},"site":"site-{site}","sensor":"hall","celsius":{celsius},"tags":["eu","indoor"]}}"#) + "\n"
}

/// Returns the time between the flow's first and last event, each of which sends one byte to the `stopwatch` socket.
async fn measure(stopwatch: &TcpListener) -> anyhow::Result<Duration> {
    let marks = async {
        let (mut stream, _) = stopwatch.accept().await?;
        stream.read_u8().await?;
        let start = Instant::now();
        stream.read_u8().await?;
        Ok(start.elapsed())
    };
    timeout(FLOW_TIMEOUT, marks).await.context("timed out waiting for the flow to process its events")?
}
