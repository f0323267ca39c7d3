//! Failover when the leader is killed or suspended, and recovery when all nodes crash at once.

use crate::harness::control_group::Fleet;
use crate::harness::dice::Dice;
use crate::harness::http;
use crate::harness::process::wait_for;
use crate::harness::scale::{limit, scaled, seconds, within};
use crate::kv::linearizability::{Door, Load, NONE, Plan, check, runtime};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The number of writer threads in A11, A12 and A16.
const WRITERS: usize = 4;
/// Large enough that a partially written value would be detected.
const VALUE: usize = 1000;

/// Returns the leader and the members, as (name, id, short id, generation, role, alive), according to node `index`.
fn view(fleet: &Fleet, index: usize) -> Result<Value, String> {
    let status = fleet.get(index, "/v1/cluster")?;
    let member = |member: &Value| {
        let fields = ["name", "id", "short_id", "generation", "role", "alive"].map(|field| member[field].clone());
        Value::from(fields.to_vec())
    };
    let mut members: Vec<Value> = status["members"].as_array().ok_or("no members")?.iter().map(member).collect();
    members.sort_by_key(|member| member[0].to_string());
    Ok(serde_json::json!({"leader": status["leader_name"], "members": members}))
}

/// Returns the leader if all of `nodes` agree on it and it is not `old`.
fn agreed(fleet: &Fleet, nodes: &[usize], old: Option<usize>) -> Result<usize, String> {
    let leaders: Vec<usize> = nodes.iter().map(|node| fleet.leader(*node)).collect::<Result<_, _>>()?;
    let same = leaders.windows(2).all(|pair| pair[0] == pair[1]) && Some(leaders[0]) != old;
    if same { Ok(leaders[0]) } else { Err(format!("the nodes report leaders {leaders:?}")) }
}

fn others(fleet: &Fleet, without: &[usize]) -> Vec<usize> {
    (0..fleet.nodes.len()).filter(|index| !without.contains(index)).collect()
}

/// Kills the leader, waits for a new one, and restarts the old one.
fn fail_over(fleet: &mut Fleet, round: usize) {
    let all = others(fleet, &[]);
    let leader = wait_for("a leader", || agreed(fleet, &all, None));
    let rest = others(fleet, &[leader]);
    fleet.nodes[leader].kill();
    within(seconds(5), format!("round {round}: another leader"), || agreed(fleet, &rest, Some(leader)));
    fleet.nodes[leader].start(&[]);
    within(seconds(10), format!("round {round}: writes and reads through every node"), || {
        for index in &all {
            let key = format!("/v1/kv/a11/{round}/{index}");
            let value = format!("{round} {index}");
            fleet.call(*index, "PUT", &key, value.as_bytes())?.good()?;
            let read = fleet.call((index + 1) % all.len(), "GET", &key, b"")?;
            if (read.status, &*read.body) != (200, value.as_bytes()) {
                return Err(format!("{key} is {read:?}"));
            }
        }
        Ok(())
    });
    within(seconds(10), format!("round {round}: the same view at every node"), || {
        let views: Vec<Value> = all.iter().map(|index| view(fleet, *index)).collect::<Result<_, _>>()?;
        let alive = views[0]["members"].as_array().is_some_and(|members| members.iter().all(|it| it[5] == true));
        let same = views.iter().all(|view| *view == views[0]);
        if alive && same { Ok(()) } else { Err(format!("{views:#?}")) }
    });
}

/// Threads that write a sequence of keys through random nodes, each key once.
struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<BTreeMap<String, bool>>>,
}

impl Writers {
    fn start(apis: &[PathBuf]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let threads = (0..WRITERS).map(|writer| {
            let apis = apis.to_vec();
            let stop = Arc::clone(&stop);
            let acknowledged = Arc::clone(&acknowledged);
            std::thread::spawn(move || write(writer, &apis, &stop, &acknowledged))
        });
        Self { threads: threads.collect(), stop, acknowledged }
    }

    /// Waits until `expected` writes are acknowledged. The timeout applies to each write, not to the total.
    fn wait(&self, wanted: usize) {
        for count in 1..=wanted {
            wait_for("another acknowledged write", || {
                let acknowledged = self.acknowledged.load(Ordering::SeqCst);
                if acknowledged >= count { Ok(()) } else { Err(format!("{acknowledged} of {wanted} so far")) }
            });
        }
    }

    /// Stops the writers. Returns each key and whether its write was acknowledged.
    fn end(self) -> BTreeMap<String, bool> {
        self.stop.store(true, Ordering::SeqCst);
        self.threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    }
}

fn write(writer: usize, apis: &[PathBuf], stop: &AtomicBool, acknowledged: &AtomicUsize) -> BTreeMap<String, bool> {
    let mut dice = Dice(writer as u64);
    let mut keys = BTreeMap::new();
    while !stop.load(Ordering::SeqCst) {
        let key = format!("w{writer}/{}", keys.len());
        let path = format!("/v1/kv/{key}");
        let answer = http::call(&apis[dice.below(apis.len())], "PUT", &path, value(&key).as_bytes());
        let good = answer.is_ok_and(|answer| answer.good().is_ok());
        acknowledged.fetch_add(usize::from(good), Ordering::SeqCst);
        keys.insert(key, good);
        std::thread::sleep(Duration::from_millis(5));
    }
    keys
}

fn value(key: &str) -> String {
    format!("{key}.").repeat(VALUE / (key.len() + 1))
}

/// Reads every key, round-robin over the nodes, and asserts that no acknowledged write was lost.
fn assert_kept(fleet: &Fleet, keys: &BTreeMap<String, bool>) {
    let mut lost = Vec::new();
    let mut unacknowledged = 0;
    let mut applied = 0;
    for (number, (key, acknowledged)) in keys.iter().enumerate() {
        let path = format!("/v1/kv/{key}");
        let read = wait_for("a response", || {
            let read = fleet.call(number % fleet.nodes.len(), "GET", &path, b"")?;
            if [200, 404].contains(&read.status) { Ok(read) } else { Err(format!("{read:?}")) }
        });
        match (read.status, acknowledged) {
            (200, _) if read.body != value(key).as_bytes() => lost.push(format!("{key} has a wrong value")),
            (404, true) => lost.push(format!("{key} is missing")),
            (status, false) => {
                unacknowledged += 1;
                applied += usize::from(status == 200);
            }
            _ => (),
        }
    }
    println!(
        "{} acknowledged writes, {} of them lost; {unacknowledged} unacknowledged, {applied} of them applied",
        keys.len() - unacknowledged,
        lost.len()
    );
    assert!(lost.is_empty(), "{lost:#?}");
}

fn apis(fleet: &Fleet) -> Vec<PathBuf> {
    (0..fleet.nodes.len()).map(|index| fleet.api(index)).collect()
}

/// A11 (repeated failover) and A12 (acknowledged writes) in one run.
#[test]
fn a11_a12_repeated_failover_loses_no_acknowledged_write() {
    let mut fleet = Fleet::start(5, "");
    let writers = Writers::start(&apis(&fleet));
    for round in 1..=scaled(2, 10) {
        fail_over(&mut fleet, round);
    }
    writers.wait(scaled(100, 2000));
    assert_kept(&fleet, &writers.end());
}

#[test]
fn a14_reads_are_linearizable_while_the_leader_is_suspended() {
    let fleet = Fleet::start(3, "");
    let runtime = runtime();
    let sockets = apis(&fleet);
    let plan = Plan {
        clients: 8,
        keys: 5,
        per_key: usize::MAX,
        unknown_per_key: usize::MAX,
        pause: Duration::from_millis(10),
        seed: 14,
    };
    let load = Load::start(&runtime, plan, &sockets);
    load.book.wait_more(scaled(100, 1000));
    let leader = wait_for("a leader", || agreed(&fleet, &[0, 1, 2], None));
    let rest = others(&fleet, &[leader]);
    fleet.call(leader, "PUT", "/v1/kv/probe", b"old").unwrap().good().unwrap();
    let paused = Instant::now();
    fleet.nodes[leader].halt();
    within(seconds(5), "another leader", || agreed(&fleet, &rest, Some(leader)));
    fleet.call(rest[0], "PUT", "/v1/kv/probe", b"new").unwrap().good().unwrap();
    // These reads queue at the suspended node's socket. It handles them first when it resumes, while it still
    // believes that it is the leader.
    let reads: Vec<_> = (0..20)
        .map(|_| {
            let mut door = Door::new(&sockets[leader]);
            runtime.spawn(async move { door.ask(seconds(30), ("GET", "/v1/kv/probe"), NONE, "").await })
        })
        .collect();
    load.book.wait_more(scaled(50, 500));
    std::thread::sleep(seconds(scaled(3, 10)).saturating_sub(paused.elapsed()));
    fleet.nodes[leader].signal(Signal::CONT);
    let replies = reads.into_iter().filter_map(|read| runtime.block_on(read).unwrap().ok());
    let good: Vec<_> = replies.filter(|reply| reply.status < 500).map(|reply| (reply.status, reply.body)).collect();
    println!("{} of 20 reads at the old leader got a response other than a server error", good.len());
    assert!(good.iter().all(|(status, body)| *status == 200 && &**body == b"new"), "{good:?}");
    within(seconds(10), "a read at the old leader", || {
        let read = fleet.call(leader, "GET", "/v1/kv/probe", b"")?;
        if read.body == b"new" { Ok(()) } else { Err(format!("{read:?}")) }
    });

    let wanted = scaled(1_000, 5_000);
    while load.book.done() < wanted {
        load.book.wait_more(50);
    }
    let records = load.stop(&runtime).records();
    let verdict = check(&records).unwrap_or_else(|why| panic!("{why}"));
    println!("{verdict}");
    assert!(verdict.checked >= wanted && verdict.keys == 5, "{verdict}");

    let mut door = Door::new(&sockets[leader]);
    let mut stale = |path: &str| runtime.block_on(door.ask(seconds(10), ("GET", path), NONE, "")).unwrap().stale;
    for path in ["/v1/kv/probe?", "/v1/kv/absent?", "/v1/kv?prefix=probe&"] {
        assert!(!stale(path) && stale(&format!("{path}consistency=local")), "{path}");
    }
}

#[test]
fn a16_all_nodes_restart_without_losing_a_write() {
    for count in [1, 5] {
        let mut fleet = Fleet::start(count, "");
        let all = others(&fleet, &[]);
        let writers = Writers::start(&apis(&fleet));
        writers.wait(scaled(100, 1000));
        let ids = |fleet: &Fleet| -> Result<Vec<Value>, String> {
            let view = view(fleet, 0)?;
            let members = view["members"].as_array().ok_or("no members")?.iter();
            Ok(members.map(|member| serde_json::json!([member[0], member[1], member[2]])).collect())
        };
        let before = ids(&fleet).unwrap();
        for node in &mut fleet.nodes {
            node.kill();
        }
        let keys = writers.end();
        for node in &mut fleet.nodes {
            node.start(&[]);
        }
        within(seconds(10), format!("{count} nodes: a leader"), || agreed(&fleet, &all, None));
        assert_eq!(wait_for("the members", || ids(&fleet)), before, "the members and their ids must not change");
        assert_kept(&fleet, &keys);
    }
}

/// Returns the membership events of node `index`, optionally only those after the event id `after`.
fn events(fleet: &Fleet, index: usize, after: Option<&str>) -> Result<Vec<Value>, String> {
    let after: Vec<&str> = after.map_or(vec![], |after| vec!["--after", after]);
    let output = fleet.cli(index).run(&[&["cluster", "events", "--no-follow", "-o", "json"], &after[..]].concat());
    let text = String::from_utf8(output.stdout).map_err(|error| error.to_string())?;
    text.lines().map(|line| serde_json::from_str(line).map_err(|error| error.to_string())).collect()
}

#[test]
fn a17_membership_changes_during_an_election_are_reported() {
    let mut fleet = Fleet::start(5, "");
    let all = others(&fleet, &[]);
    let is = |member: &Value, name: &str, role: &str| member[0] == name && member[4] == role;
    let (leader, learner) = wait_for("three voters and two learners", || {
        let leader = agreed(&fleet, &all, None)?;
        let view = view(&fleet, 0)?;
        let members = view["members"].as_array().ok_or("no members")?;
        let learners = all
            .iter()
            .copied()
            .filter(|index| members.iter().any(|member| is(member, &fleet.nodes[*index].name, "learner")));
        let learners: Vec<usize> = learners.collect();
        if learners.len() == 2 { Ok((leader, learners[0])) } else { Err(view.to_string()) }
    });
    let rest = others(&fleet, &[leader, learner]);
    let before = events(&fleet, rest[0], None).unwrap();
    let after = before.last().unwrap()["id"].as_str().unwrap().to_owned();
    let seeds: Vec<u8> = rest.iter().map(|index| u8::try_from(*index).unwrap()).collect();
    let joiner = fleet.add(&seeds);

    let start = Instant::now();
    fleet.nodes[leader].signal(Signal::KILL);
    fleet.nodes[learner].signal(Signal::KILL);
    fleet.nodes[joiner].start(&[]);
    assert!(start.elapsed() < limit(Duration::from_millis(100)), "{:?}", start.elapsed());
    let name = |index: usize| fleet.nodes[index].name.clone();
    let dead = [name(leader), name(learner)];
    let new = name(joiner);
    within(seconds(15), "the joiner is a member and the dead nodes are not", || {
        for index in rest.iter().copied().chain([joiner]) {
            agreed(&fleet, &[index], Some(leader))?;
            let view = view(&fleet, index)?;
            let members = view["members"].as_array().ok_or("no members")?;
            let joined = members.iter().any(|member| member[0] == *new && member[4].is_string() && member[5] == true);
            let stays = members.iter().any(|member| {
                dead.iter().any(|name| member[0] == **name) && (member[4].is_string() || member[5] == true)
            });
            if !joined || stays {
                return Err(view.to_string());
            }
        }
        // An event follower must see all of these changes, whichever node it queries.
        for index in &rest {
            let told = events(&fleet, *index, Some(&after))?;
            let tells = |name: &str, fits: &dyn Fn(&Value) -> bool| {
                told.iter().any(|event| event["node"]["name"] == name && fits(event))
            };
            let gone = |event: &Value| event["event"] == "left" || event["node"]["state"] == "not_connected";
            let all_told =
                tells(&new, &|event| event["event"] == "joined") && dead.iter().all(|name| tells(name, &gone));
            if !all_told || told[0]["event"] != "resumed" {
                return Err(format!("{told:#?}"));
            }
        }
        Ok(())
    });
}
