//! Writes a key, reports readiness, and handles requests until it is stopped.

use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{env, thread};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    let node = env::var("LONGSHORE_NODE")?;
    let args: Value = serde_json::from_str(&env::var("LONGSHORE_ARGS")?)?;
    let greeting = args["greeting"].as_str().ok_or("the argument 'greeting' must be a string")?;
    while let Err(error) = serve(&node, greeting) {
        // A task keeps running while its worker restarts or is disconnected from the cluster.
        eprintln!("trying again: {error}");
        thread::sleep(Duration::from_secs(1));
    }
    Ok(())
}

fn serve(node: &str, greeting: &str) -> Result<()> {
    call("PUT", &format!("/v1/kv/greetings/{node}"), greeting)?;
    call("POST", "/v1/ready", "")?;
    println!("{greeting} from {node}");
    loop {
        // The body is empty if no request arrives within 30 s.
        let text = call("GET", "/v1/requests", "")?;
        if !text.is_empty() {
            let request: Value = serde_json::from_str(&text)?;
            let [id, name] = ["id", "body"].map(|field| request[field].as_str().unwrap_or_default());
            call("POST", &format!("/v1/requests/{id}/reply"), &format!("{greeting} {name}, this is {node}"))?;
        }
    }
}

/// Sends one request over the task's app socket. With HTTP/1.0, everything after the headers is the response body.
fn call(method: &str, path: &str, body: &str) -> Result<String> {
    let mut socket = UnixStream::connect(env::var("LONGSHORE_SOCKET")?)?;
    socket.set_read_timeout(Some(Duration::from_secs(60)))?;
    let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("incomplete HTTP response from the worker")?;
    match head.split(' ').nth(1) {
        Some("200" | "204") => Ok(body.to_owned()),
        _ => Err(format!("{method} {path}: {body}").into()),
    }
}
