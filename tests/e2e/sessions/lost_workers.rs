//! A connection fails, or a node. Each sentence about it has a test:
//!
//! | what happens | test |
//! |---|---|
//! | the answer to a request under way comes over the next connection | `sessions::request_outcomes::a_lost_reply_is_fetched_over_the_next_session` |
//! | a request that never arrived is sent again | `sessions::request_outcomes::a_question_that_never_arrived_is_asked_again` |
//! | only if the worker has restarted, the outcome is unknown | `sessions::request_outcomes::what_a_restarted_worker_has_done_is_unknown` |
//! | everybody who follows the events hears that the worker is not connected, and when it is back | `events::membership::a7_…` |
//! | its tasks are unknown meanwhile, and shown as they are when it is back | `fleet::node_states::machines_are_shown_as_they_are_and_drained` |
//! | new requests to it fail at once | here |
//! | a worker that listens is dialled again by its control node | `network::dialback::a_listening_worker_is_dialled_again_after_a_loss` |
//! | any other worker looks for the control nodes again, also at new addresses | `storage::cluster_restart::workers_find_control_nodes_at_new_addresses` |
//! | files and programs under way go on over the next connection | `fleet::files::a_file_reaches_all_workers_though_a_control_node_is_killed` |
//! | a control node is killed: requests under way are answered, and its workers get other owners | `fleet::requests::a_question_to_all_is_answered_though_a_control_node_is_killed` |
//! | the new owner dials the workers that listen | `network::dialback::the_new_owner_dials_a_listening_worker` |
//! | a proxy panics: it starts anew, other workers notice nothing | `a_proxy_that_panics_ends_alone_and_starts_anew` in `control` |
//! | a worker that no longer exists stays in the list until it is removed | here |

use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::workers::scene;
use serde_json::Value;
use std::time::{Duration, Instant};

fn wait_gone(cli: &Cli, name: &str) {
    wait_for("the worker to be gone", || {
        let node = cli.try_json(&["node", "show", name])?;
        if node["state"] == "not_connected" { Ok(()) } else { Err(node.to_string()) }
    });
}

#[test]
fn a_worker_that_is_gone_takes_no_requests_until_it_is_back_and_stays_until_it_is_removed() {
    let (single, mut workers) = scene(("LONGSHORE_LOG", "info"));
    let cli = single.cli();
    workers.iter_mut().for_each(|worker| worker.kill());
    wait_gone(&cli, "w1");
    let asked = Instant::now();
    let refused = cli.run(&["request", "w1", "echo", "1", "-o", "json"]);
    let answer: Value = serde_json::from_slice(&refused.stdout).unwrap_or_else(|_| panic!("{}", stderr(&refused)));
    assert_eq!((refused.status.code(), &answer["outcome"]), (Some(6), &"not_done".into()), "{answer}");
    assert!(asked.elapsed() < Duration::from_secs(5), "{:?}", asked.elapsed());
    workers[0].start(&[]);
    wait_for("an answer", || cli.try_json(&["request", "w1", "echo", "2"]).map(drop));

    wait_gone(&cli, "w2");
    cli.text(&["node", "remove", "w2"]);
    assert!(!single.known("w2") && single.known("w1"));
}
