//! Tries every route of the app socket and of the API.

use super::super::site_tokens::CASES;
use super::{Chain, PRIVATE};
use crate::harness::http::{Connection, HttpResponse};
use longshore_api::Access;
use std::collections::BTreeSet;
use std::time::Duration;

/// For each route of the app socket: the route, and the statuses that the task `send` gets for some requests. `$LEASE`
/// is a lease of the other shop.
const SOCKET_CASES: &str = r#"
GET /v1/openapi.json | 200
GET /v1/self | 200
GET /v1/status | 200
POST /v1/ready | 204
GET /v1/deadline | 200
PUT /v1/losses | 204 /v1/losses {}
PUT /v1/delivery | 204 /v1/delivery {}
GET /v1/partitions | 200
DELETE /v1/partitions/{number} | 204 /v1/partitions/0
GET /v1/requests | waits
GET /v1/requests/{id}/body | 404 /v1/requests/11111111111111111111111111/body
GET /v1/requests/{id}/cancellation | 200 /v1/requests/11111111111111111111111111/cancellation
POST /v1/requests/{id}/reply | 404 /v1/requests/11111111111111111111111111/reply
GET /v1/services/{name} | 404 /v1/services/tills
GET /v1/services/{name}/connect | 404 /v1/services/tills/connect?node=theirs
GET /v1/events | 200 /v1/events?follow=false
POST /v1/events | 200 /v1/events {"kind":"sold"}
GET /v1/kv | 200 /v1/kv | 200 /v1/kv?prefix=sites/ | 403 /v1/kv?prefix=sites/bonn/
GET /v1/kv/{*key} | 200 /v1/kv/price | 403 /v1/kv/sites/bonn/cash | 403 /v1/kv/sites/bonn/cash?consistency=cached
PUT /v1/kv/{*key} | 403 /v1/kv/price 0 | 403 /v1/kv/sites/bonn/cash 0 | 403 /v1/kv/sites/ulm 0 | 200 /v1/kv/sites/ulm/a?lease=1h 0 | 403 /v1/kv/sites/ulm/a?lease=$LEASE 0
DELETE /v1/kv/{*key} | 403 /v1/kv/price | 403 /v1/kv/sites/bonn/cash | 200 /v1/kv/sites/ulm/a
POST /v1/kv/txn | 403 /v1/kv/txn {"then":[{"get":"price"},{"get":"sites/bonn/cash"}],"consistency":"local"} | 403 /v1/kv/txn {"then":[{"get":"sites/bonn/cash"}]} | 403 /v1/kv/txn {"else":[{"delete":"price"}]} | 403 /v1/kv/txn {"if":[{"key":"sites/bonn/cash","exists":true}]} | 403 /v1/kv/txn {"then":[{"commit":"sales","group":"billing","partition":0,"offset":1}]} | 200 /v1/kv/txn {"then":[{"append":"sales","value":"a"}]}
POST /v1/leases/{lease}/keep | 403 /v1/leases/$LEASE/keep
GET /v1/kv/watch | 200 /v1/kv/watch?prefix=sites/ | 403 /v1/kv/watch?prefix=sites/bonn/
GET /v1/topics/{topic} | 403 /v1/topics/sales
GET /v1/topics/{topic}/records | 403 /v1/topics/sales/records | 403 /v1/topics/events/records
POST /v1/topics/{topic}/records | 200 /v1/topics/sales/records a | 202 /v1/topics/sales/records?buffer=true a | 403 /v1/topics/prices/records a | 403 /v1/topics/prices/records?buffer=true a
GET /v1/topics/{topic}/groups/{group} | 403 /v1/topics/sales/groups/billing
POST /v1/topics/{topic}/groups/{group}/checkpoint | 403 /v1/topics/sales/groups/billing/checkpoint {"id":1,"commit":{"offsets":[{"offset":1}]},"states":[{"partition":0,"state":""}]}
PUT /v1/topics/{topic}/groups/{group} | 403 /v1/topics/sales/groups/billing {"offsets":[{"partition":0,"offset":1}]}"#;

fn text_of(response: &HttpResponse) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

pub(super) fn try_app_socket(chain: &Chain) {
    let lines: Vec<Vec<&str>> = SOCKET_CASES.trim().lines().map(|line| line.split(" | ").collect()).collect();
    let routes = longshore_api::routes().filter(|route| route.app_socket);
    let routes: BTreeSet<String> = routes.map(|route| format!("{} {}", route.method, route.path)).collect();
    assert_eq!(
        routes,
        lines.iter().map(|line| line[0].to_owned()).collect::<BTreeSet<_>>(),
        "classify each route in SOCKET_CASES"
    );
    let socket = chain.socket("send", "ours");
    let lease = chain.cli.json(&["kv", "get", "apps/shop/sites/bonn/cash"])["lease"].to_string();
    let mut failures = Vec::new();
    for line in &lines {
        let (method, path) = line[0].split_once(' ').unwrap();
        for case in line[1..].iter().map(|case| case.replace("$LEASE", &lease)) {
            if case == "waits" {
                let mut connection = Connection::open_with_timeout(&socket, Duration::from_millis(100)).unwrap();
                assert!(connection.call(method, path, &[], b"").is_err(), "{path}");
                continue;
            }
            let (status, request) = case.split_once(' ').unwrap_or((case.as_str(), path));
            let response = super::call(&socket, &format!("{method} {request}"));
            let text = text_of(&response);
            if response.status.to_string() != status
                || text.contains(PRIVATE)
                || (status == "403" && !text.contains("right"))
            {
                failures.push(format!("{method} {case}: {} {text:.300}", response.status));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
    for instance in ["db", "web", "till"] {
        let socket = chain.socket(instance, "ours");
        for request in ["GET /v1/kv/sites/bonn/cash", "PUT /v1/kv/price 0", "POST /v1/topics/sales/records a"] {
            assert_eq!(super::call(&socket, request).status, 403, "{instance}: {request}");
        }
    }
}

/// Returns a function that calls the API with a new admin token of the stolen site.
fn site_admin(chain: &Chain, name: &str) -> impl Fn(&str, &str, &str) -> (u16, String) + use<> {
    let token = chain.cli.text(&["token", "create", name, "--scope", "admin", "--where", "site=ulm"]);
    let url = format!("http://{}:8138", chain.single.subnet.host(1));
    move |method, target, body| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-sg", "--noproxy", "*", "-m", "60", "-w", "%{http_code}", "-X", method, "-d", body]);
        let output = curl.args(["--oauth2-bearer", token.trim()]).arg(format!("{url}{target}")).output().unwrap();
        let mut body = String::from_utf8_lossy(&output.stdout).into_owned();
        (body.split_off(body.len() - 3).parse().unwrap(), body)
    }
}

/// Aims each route at the other sites.
pub(super) fn try_api(chain: &Chain) {
    let call = site_admin(chain, "manager");
    let entry = chain.cli.text(&["exec", "--queue", "theirs", "--", "echo", PRIVATE]);
    let task = chain.task("send", "theirs");
    let parameters = [
        ("{node}", "theirs"),
        ("$NODE", "theirs"),
        ("{task}", task.as_str()),
        ("{instance}", "office"),
        ("{app}", "billing"),
        ("{id}", entry.trim()),
        ("$FILES", "/srv"),
    ];
    let fill = |text: &str| parameters.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value));
    for route in longshore_api::routes().filter(|route| ![Access::Task, Access::Worker].contains(&route.access)) {
        let method = route.method.as_str();
        let is_case = |words: &Vec<&str>| words[..2] == [method.to_lowercase().as_str(), route.path];
        let case = CASES.trim().lines().map(|line| line.split(' ').collect()).find(is_case);
        let word = |first: char| fill(case.iter().flatten().find(|word| word.starts_with(first)).unwrap_or(&""));
        let target = fill(route.path).replace(['{', '*', '}'], "") + &word('?');
        let (status, body) = call(method, &target, &word('{'));
        let context = format!("{method} {target}: {status} {body:.2000}");
        assert!(!body.contains(PRIVATE), "{context}");
        match &case {
            None if route.access == Access::Public => assert!(!body.contains("theirs"), "{context}"),
            None => assert!(status == 403 && !route.site, "classify the route in CASES: {context}"),
            Some(words) if route.path.contains('{') || words.concat().contains("$NODE") => {
                assert_eq!(status, 404, "{context}")
            }
            Some(_) => assert!(status == 200 && !body.contains("theirs") && !body.contains("\"hq\""), "{context}"),
        }
    }
}

/// Queues commands for the stolen worker, which must be offline, until the site's share is full.
pub(super) fn fill_queue(chain: &Chain) {
    let request = r#"{"exec":{"nodes":["ours"],"command":["true"]}}"#;
    let first = site_admin(chain, "first");
    assert_eq!((0..101).take_while(|_| first("POST", "/v1/queue", request).0 == 200).count(), 100);
    assert_eq!(site_admin(chain, "second")("POST", "/v1/queue", request).0, 507, "a site has one share");
}
