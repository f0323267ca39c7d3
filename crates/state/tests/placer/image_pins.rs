//! Tests of the digests that the cluster pins for a version's tags.

use super::fixture::Fixture;
use super::{commit, id, start};
use longshore_state::{Command, ImageDecision, PinImage};
use longshore_wire::image::{ImageClaim, ImagePin};
use longshore_wire::{Code, Digest};
use serde_json::json;

fn query(fixture: &Fixture, archive: u8) -> ImageClaim {
    let task = fixture.state.flows().tasks().iter().next().unwrap().id.clone();
    ImageClaim { task, archive: Digest([archive; 32]), name: "db:1".into(), pull: 0, inherits: true, proposal: vec![] }
}

/// Returns the first byte of the pinned digest.
fn claim(fixture: &mut Fixture, claim: &ImageClaim) -> Option<u8> {
    let worker = fixture.state.flows().task(&claim.task).unwrap().node;
    loop {
        match fixture.state.flows().image_pins().decide(worker, claim).unwrap() {
            ImageDecision::Reply(reply) => return Some(reply.pin?.digests[0].0[0]),
            ImageDecision::Commit(pin) => drop(commit(&mut fixture.state, Command::PinImage(pin)).unwrap()),
        }
    }
}

fn running() -> Fixture {
    let mut fixture = Fixture::new("keep");
    fixture.install(Digest([9; 32]), &json!({"args": {}}));
    fixture.run(start("till", "one", ""));
    fixture
}

#[test]
fn first_proposal_wins_and_is_inherited_unless_a_pull_is_newer() {
    let mut fixture = running();
    let first = query(&fixture, 9);
    assert_eq!(claim(&mut fixture, &first), None);
    assert_eq!(claim(&mut fixture, &ImageClaim { proposal: vec![Digest([1; 32])], ..first.clone() }), Some(1));
    // Another control node has proposed this at the same moment.
    let app = fixture.state.flows().apps().iter().next().unwrap().name.clone();
    let pin = ImagePin { digests: vec![Digest([2; 32])], pull: 0 };
    let late = PinImage { app, archive: first.archive, name: first.name.clone(), pin };
    commit(&mut fixture.state, Command::PinImage(late)).unwrap();
    fixture.reload();
    assert_eq!(claim(&mut fixture, &first), Some(1));

    fixture.install(Digest([10; 32]), &json!({"args": {}}));
    let next = query(&fixture, 10);
    assert_eq!(claim(&mut fixture, &ImageClaim { pull: 1, ..next.clone() }), None);
    assert_eq!(claim(&mut fixture, &ImageClaim { inherits: false, ..next.clone() }), None);
    // A site that has kept another image announces it.
    assert_eq!(claim(&mut fixture, &ImageClaim { proposal: vec![Digest([3; 32])], ..next.clone() }), Some(1));
    assert_eq!(claim(&mut fixture, &next), Some(1));
}

#[test]
fn worker_proposes_only_for_the_versions_of_its_own_tasks() {
    let mut fixture = running();
    fixture.install(Digest([10; 32]), &json!({"args": {}}));
    let early = ImageClaim { proposal: vec![Digest([1; 32])], ..query(&fixture, 10) };
    let owner = fixture.state.flows().task(&early.task).unwrap().node;
    let other = (0..3).map(id).find(|worker| *worker != owner).unwrap();
    let pins = fixture.state.flows().image_pins();
    assert_eq!(pins.decide(owner, &early).unwrap_err().code, Code::Conflict);
    assert_eq!(pins.decide(other, &early).unwrap_err().code, Code::Forbidden);
    assert_eq!(pins.decide(owner, &ImageClaim { name: "a".repeat(999), ..early }).unwrap_err().code, Code::TooLarge);
}
