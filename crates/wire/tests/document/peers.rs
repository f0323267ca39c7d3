//! Checks the documentation of the messages between control nodes.

use super::{DOCUMENT, fields, id};
use longshore_wire::RequestId;
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::peer::{
    ConfirmLeaderReply, ConfirmLeaderRequest, CredentialReport, CredentialUse, CredentialUseRequest, Join, NodeHealth,
    ReadIndex, ReadIndexRequest, SnapshotStream, Tunnel,
};

#[test]
fn peer_message_fields_are_documented() {
    let join = Join {
        node: id(),
        name: String::new(),
        boot: RequestId::from_u128(1),
        addresses: Vec::new(),
        release: String::new(),
        level: 1,
    };
    let used = CredentialUse { credential: String::new(), secret: 1, sessions: 0, last_used_ms: 0, nodes: Vec::new() };
    let messages = [
        fields(&join),
        fields(&used),
        fields(&Tunnel { worker: id(), origin: None }),
        fields(&CredentialUseRequest { nodes_of: None }),
        fields(&CredentialReport { own: String::new(), own_secret: 0, uses: Vec::new() }),
        fields(&Diagnostics::default()),
        fields(&NodeHealth::default()),
        fields(&ReadIndexRequest { last_read_age_ms: None }),
        fields(&ReadIndex { index: None }),
        fields(&ConfirmLeaderRequest { leader: id(), term: 1 }),
        fields(&ConfirmLeaderReply { confirmed: true }),
        fields(&SnapshotStream { head: Vec::new(), size: 1, stamp: 1 }),
    ];
    let section = DOCUMENT.split("\n## Messages between control nodes\n").nth(1).unwrap();
    for field in messages.into_iter().flatten() {
        assert!(section.contains(&format!("`{field}`")), "{field}");
    }
}
