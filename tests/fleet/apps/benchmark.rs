//! Counts how often a control node encodes one difference for many workers.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT};
use crate::harness::http::call;
use crate::harness::process::stderr;
use std::{env, fs};

#[test]
#[ignore = "a benchmark; run `just bench sharing`"]
fn many_workers_share_one_difference() {
    let setting = |name, default: usize| env::var(name).map_or(default, |value| value.parse().unwrap());
    let (workers, mebibytes) = (setting("LONGSHORE_SHARING_WORKERS", 200), setting("LONGSHORE_SHARING_MIB", 400));
    let fleet = Fleet::start(workers, "");
    let app = fleet.write_app("till", SERVICE_SCRIPT, "");
    let mut catalogue = String::from_iter((0..mebibytes * 256).map(|number| format!("{number:4095}\n")));
    let apply = |catalogue: &str| {
        fs::write(app.join("catalogue"), catalogue).unwrap();
        let file = "[flows.till]\napp = './till'\nrollout = { batch = '25%', min_ready = '1s', deadline = '30m' }\n";
        fs::write(fleet.path("apply.toml"), file).unwrap();
        let output = stderr(&fleet.cli.run(&["apply", "-f", fleet.path("apply.toml").to_str().unwrap()]));
        assert!(output.contains(&format!("{workers} workers downloaded")), "{output}");
        println!("{}", output.lines().last().unwrap());
    };
    apply(&catalogue);
    catalogue.insert_str(catalogue.len() / 2, "one more line\n");
    apply(&catalogue);
    let metrics = String::from_utf8(call(fleet.single.socket(), "GET", "/metrics", b"").unwrap().body).unwrap();
    let pieces = metrics.lines().find_map(|line| line.strip_prefix("longshore_delta_encoded_pieces_total "));
    println!("the control node has encoded {} pieces for an archive of {}", pieces.unwrap(), mebibytes + 1);
    assert_eq!(pieces, Some((mebibytes + 1).to_string().as_str()));
}
