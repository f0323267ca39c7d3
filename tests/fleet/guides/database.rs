//! The guide to a database, whose till sells while the password and the schema change.

use crate::harness::guides::{Machine, code_blocks};
use crate::harness::process::stderr;
use longshore_testkit::has_executables;
use std::fs;

/// Runs a query as a user whose password is in the file `USER.txt`.
fn query(user: &str, statement: &str) -> String {
    format!(
        r#"env PGPASSWORD="$(cat {user}.txt)" psql -XtA postgres://{user}@127.0.0.1:5433/postgres -c '{statement}'"#
    )
}

#[test]
#[ignore = "waits for five rollouts; run `just soak`"]
fn a_till_sells_through_a_rotation_and_a_schema_change() {
    if !has_executables(&["psql", "pg_isready", "pg_ctlcluster", "openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    let blocks = code_blocks("guides/database.md#a-database");
    let [start @ .., (_, rotation), (_, schema_change)] = &blocks[..] else { panic!("{blocks:?}") };
    machine.follow_blocks(start);
    machine.retry("longshore task logs till | grep 'sold as blue'");

    // The first line of the rotation only generates the password. This one would break any wrong quoting.
    machine.execute(&rotation[0]);
    fs::write(machine.dir.path().join("green.txt"), r#"a&b:<"c'> \n $d `e` #ü"#).unwrap();
    for line in rotation[1..].iter().chain(schema_change) {
        let output = machine.run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }

    machine.retry(&format!("{} | grep 320", query("green", "SELECT max(cents) FROM sales")));
    assert!(stderr(&machine.run(&query("blue", "SELECT 1"))).contains("password authentication failed"));
    // A refused sale ends the till. It has started once, and then for its new login and its new version.
    let till = machine.retry("longshore task logs till");
    assert!(till.matches(": started: ").count() == 3 && !till.to_lowercase().contains("error"), "{till}");
    let stored: usize = machine.retry(&query("green", "SELECT count(*) FROM sales")).parse().unwrap();
    assert!(stored >= till.matches("sold as").count(), "{stored} sales are stored: {till}");
    let server = machine.retry("longshore task logs db-server");
    assert_eq!(server.matches(": started: ").count(), 1, "{server}");
    machine.retry("longshore flow stop db-server --wait");
}
