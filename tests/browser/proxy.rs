//! Chromium behind nginx, which terminates TLS and has the settings that the manual asks for.

use crate::harness::browser::Browser;
use crate::harness::cluster::Cluster;
use crate::harness::dashboard::{link, open_live, start_shop};
use crate::harness::middleboxes::{Middlebox, TestCa};
use longshore_testkit::find_executable;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Starts nginx at `address`, in front of the first control node's API.
fn start_nginx(executable: PathBuf, cluster: &Cluster, address: SocketAddr) -> Middlebox {
    TestCa::new().issue(&address.ip().to_string(), &cluster.dir.path().join("edge"));
    let (dir, node) = (cluster.dir.path().display(), cluster.subnet.host(1));
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {dir}/nginx;"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; events {{}}
         http {{
           access_log off; {temp_paths}
           server {{
             listen {address} ssl; ssl_certificate {dir}/edge.pem; ssl_certificate_key {dir}/edge.key;
             location / {{ proxy_pass http://{node}:8138; proxy_set_header Host $http_host; proxy_buffering off; }}
           }}
         }}"
    );
    let file = format!("{dir}/nginx.conf");
    fs::write(&file, config).unwrap();
    Middlebox::start(executable, &["-e", "stderr", "-c", &file], cluster.dir.path().join("nginx.log"), &[address])
}

#[test]
fn the_page_signs_in_streams_and_writes_through_a_proxy_with_tls() {
    let Some(nginx) = find_executable("nginx") else { return };
    let Some(browser) = Browser::start() else { return };
    let cluster = start_shop(Cluster::prepare_single(0), "open", &["--min-ready=1s"]);
    let address = SocketAddr::new(cluster.subnet.host(10), 4443);
    let _proxy = start_nginx(nginx, &cluster, address);
    let direct = format!("http://{}:8138", cluster.subnet.host(1));
    let page = open_live(&browser, &link(&cluster).replace(&direct, &format!("https://{address}")));
    page.wait_script("return location.protocol === 'https:'");

    page.navigate("#/nodes/worker-1");
    page.wait_texts("#logs :is(header .state, .stdout span)", &["following", "open"]);
    page.click("#tasks button", "Restart");
    page.click("dialog[open] button:enabled", "Restart");
    page.wait_texts("dialog, #logs .stdout span", &["open", "open"]);
}
