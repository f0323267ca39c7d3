//! Writes a key, reports readiness, and handles requests until it is stopped.

use longshore_api::{Client, kv, socket};
use serde_json::Value;
use std::env;
use std::time::Duration;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    // A poll for requests may take 30 s.
    let client = Client::unix(env::var("LONGSHORE_SOCKET")?).with_timeout(Duration::from_secs(60));
    let node = env::var("LONGSHORE_NODE")?;
    let args: Value = serde_json::from_str(&env::var("LONGSHORE_ARGS")?)?;
    let greeting = args["greeting"].as_str().ok_or("the argument 'greeting' must be a string")?;
    while let Err(error) = serve(&client, &node, greeting).await {
        // A task keeps running while its worker restarts or is disconnected from the cluster.
        eprintln!("trying again: {error}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

async fn serve(client: &Client, node: &str, greeting: &str) -> Result<()> {
    client.call(kv::PUT, [&format!("greetings/{node}")]).bytes(greeting.to_owned()).await?;
    client.call(socket::READY, []).send().await?;
    println!("{greeting} from {node}");
    loop {
        if let Some(request) = client.call(socket::NEXT_REQUEST, []).await? {
            let reply = format!("{greeting} {}, this is {node}", request.body.unwrap_or_default());
            client.call(socket::REPLY, [&request.id]).bytes(reply).send().await?;
        }
    }
}
