//! `cargo bench -p longshore-flow`: runs one script over JSON lines in a flow, in a query, and in a bare loop around
//! `Script::run`. Each case is a separate process, and the cases are interleaved. The benchmark compares CPU time, so
//! other load has little effect.

use anyhow::{Context as _, Result, anyhow, ensure};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Write, stdin, stdout};
use std::path::Path;
use std::process::Command;
use tremor_script::prelude::*;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The number of events in one benchmark round. Rounds are many and short, because the speed of a shared CPU varies
/// within seconds.
const EVENTS_PER_ROUND: u32 = 400_000;
const ROUNDS: usize = 21;
const BUFFER_BYTES: usize = 64 << 10;
const SCRIPT: &str = r#"
    let event.fahrenheit = event.celsius * 1.8 + 32;
    let event.level = match event of case %{celsius > 30} => "hot" case _ => "normal" end;
    event
"#;

fn main() -> Result<()> {
    match std::env::args().nth(1).as_deref() {
        Some("bare") => run_bare_loop(),
        Some("--bench") => run_comparison(tempfile::tempdir()?.path()),
        // `cargo test --all-targets` starts benchmarks too.
        _ => Ok(()),
    }
}

/// Runs the baseline: processes the benchmark's events with the script directly, without the flow engine.
fn run_bare_loop() -> Result<()> {
    let script = tremor_script::Script::parse(SCRIPT, &tremor_script::registry())?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, stdin());
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, stdout());
    let mut line = Vec::new();
    let mut buffers = Default::default();
    let mut state = Value::null();
    let context = EventContext::new(0, None);
    while input.read_until(b'\n', &mut line)? > 0 {
        {
            let parsed = tremor_value::parse_to_value_with_buffers(&mut line, &mut buffers);
            let mut event = parsed.map_err(|error| anyhow!("{error}"))?;
            match script.run(&context, AggrType::Emit, &mut event, &mut state, &mut Value::object())? {
                Return::Emit { value, .. } => value.write(&mut output)?,
                _ => event.write(&mut output)?,
            }
        }
        output.write_all(b"\n")?;
        line.clear();
    }
    Ok(output.flush()?)
}

/// Compares the event throughput per CPU second of the bare script loop, the `run` command and the `query` command.
fn run_comparison(dir: &Path) -> Result<()> {
    write_fixtures(dir)?;
    let bench_binary = std::env::current_exe()?;
    let flow_binary = Path::new(env!("CARGO_BIN_EXE_longshore-flow"));
    let cases = [
        (bench_binary.as_path(), "bare", ""),
        (flow_binary, "run", "main.troy"),
        (flow_binary, "query", "query.trickle"),
    ];
    let mut rounds = [[0.0; 3]; ROUNDS];
    for round in &mut rounds {
        for (rate, (binary, name, file)) in round.iter_mut().zip(cases) {
            let input = File::open(dir.join("in"))?;
            let output = File::create(dir.join(name))?;
            let cpu_seconds_before = children_cpu_seconds()?;
            let status =
                Command::new(binary).args([name, file]).current_dir(dir).stdin(input).stdout(output).status()?;
            *rate = f64::from(EVENTS_PER_ROUND) / (children_cpu_seconds()? - cpu_seconds_before);
            ensure!(
                status.success() && fs::read(dir.join(name))? == fs::read(dir.join("bare"))?,
                "{name}: wrong output"
            );
        }
    }
    for (case, (_, name, _)) in cases.iter().enumerate() {
        let rate = median(rounds.map(|rates| rates[case]));
        let ratio = median(rounds.map(|rates| rates[case] / rates[0]));
        writeln!(stdout(), "{name:5} {rate:9.0} events per second of CPU time, {ratio:.2} of the bare loop")?;
    }
    Ok(())
}

fn write_fixtures(dir: &Path) -> Result<()> {
    let query = format!(
        "define script convert script {SCRIPT} end; create script convert;
         select event from in into convert; select event from convert into out;"
    );
    let flow = format!(
        r#"define flow main flow
             define connector io from stdio
             with codec = "json", preprocessors = ["separate"], postprocessors = ["separate"] end;
             define pipeline work pipeline {query} end;
             create connector io; create pipeline work;
             connect /connector/io to /pipeline/work; connect /pipeline/work to /connector/io;
           end;"#
    );
    fs::write(dir.join("query.trickle"), query)?;
    fs::write(dir.join("main.troy"), flow)?;
    let mut input = BufWriter::new(File::create(dir.join("in"))?);
    for id in 0..EVENTS_PER_ROUND {
        let site = id % 100;
        let celsius = id % 40;
        writeln!(
            input,
            r#"{{"id":{id},"site":"site-{site}","sensor":"hall","celsius":{celsius},"tags":["eu","indoor"]}}"#
        )?;
    }
    Ok(input.flush()?)
}

/// User and system time of all exited children: fields 16 and 17 in proc_pid_stat(5), which count 1/100 s.
fn children_cpu_seconds() -> Result<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit_once(") ").context("cannot parse /proc/self/stat")?.1.split(' ');
    Ok(fields.skip(13).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
}

fn median(mut samples: [f64; ROUNDS]) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[ROUNDS / 2]
}
