//! Increments a key with compare-and-set, so that concurrent runs lose no update.
//!
//! ```sh
//! cargo run -p longshore-api --example counter -- unix:///var/lib/longshore/api.sock
//! ```
//!
//! For `http://` and `https://`, put a token in `LONGSHORE_TOKEN`.
#![allow(clippy::print_stdout, reason = "the example's output")]

use longshore_api::{Client, Code, kv};
use std::error::Error;

/// The key in the key-value store that holds the counter.
const KEY: &str = "examples/counter";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut client = Client::new(&std::env::args().nth(1).ok_or("usage: counter API_ADDRESS")?)?;
    if let Ok(token) = std::env::var("LONGSHORE_TOKEN") {
        client = client.with_token(&token)?;
    }
    println!("{KEY} = {}", increment(&client).await?);
    Ok(())
}

/// Adds 1 to the counter with a compare-and-swap on its revision, and returns the new value.
pub(crate) async fn increment(client: &Client) -> Result<u64, Box<dyn Error>> {
    loop {
        let put = client.call(kv::PUT, [KEY]);
        let (put, count) = match client.call(kv::GET, [KEY]).send().await {
            Ok(response) => {
                let put = put.header(
                    "if-match",
                    response.header(kv::REVISION).ok_or("the response has no revision header for the counter key")?,
                );
                (put, str::from_utf8(&response.bytes().await?)?.parse::<u64>()? + 1)
            }
            Err(error) if error.code() == Code::NotFound => (put.header("if-none-match", "*"), 1),
            Err(error) => return Err(error.into()),
        };
        // If the response is lost, the client retries with the same request id, so a conflict always means that another
        // client wrote the key.
        match put.bytes(count.to_string()).await {
            Ok(_) => return Ok(count),
            Err(error) if error.code() == Code::Conflict => (),
            Err(error) => return Err(error.into()),
        }
    }
}
