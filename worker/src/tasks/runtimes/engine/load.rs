//! Provides an image from a file in an archive.

use super::image::{archive_tag, loading_tag, tags};
use super::store::Store;
use super::transfer::Transfer;
use super::{Engine, Error, elements};
use longshore_archive::image::{ImageError, OWN_ARCHITECTURE, SavedImage};
use longshore_spawn::spawn_blocking;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufWriter, PipeWriter};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::io::InspectReader;

/// The containerd image store says nothing while it unpacks an image, which takes long on a slow disk.
const LOAD_STALL_TIMEOUT: Duration = Duration::from_secs(1800);
const PIPE_BUFFER_BYTES: usize = 64 * 1024;
/// What a container inherits from its image, besides the labels.
const INHERITED_KEYS: [&str; 10] =
    ["User", "Env", "Cmd", "Entrypoint", "WorkingDir", "ExposedPorts", "Volumes", "StopSignal", "Healthcheck", "Shell"];
/// Compose gives these labels to what it builds, and sets them again on each container.
const COMPOSE_LABEL_PREFIX: &str = "com.docker.compose.";

/// Loads an image file of an archive, unless the engine has that image under any name. Returns the archive's name for it.
pub(crate) async fn load(engine: &Engine, archive: &Path, file: &str, progress: &AtomicU64) -> Result<String, Error> {
    let name = archive_tag(archive, file);
    if engine.image(&name).await.is_ok() {
        return Ok(name);
    }
    let path = archive.join(file);
    let opened = spawn_blocking(move || SavedImage::open(File::open(path)?, OWN_ARCHITECTURE)).await;
    let saved = opened.map_err(io::Error::other)?.map_err(|error| {
        Error::other(&format!("{error}; write the file with `docker save`, and do not compress it"))
    })?;
    let present = list_images(engine).await?;
    if let Some(id) = find_equal(engine, &present, &saved.config, file).await? {
        engine.tag(id, &name).await?;
        return Ok(name);
    }
    // At worst the engine first stores the whole file, and then unpacks the layers that it lacks.
    let shared = present.iter().map(|image| count_shared_layers(image, &saved.config)).max().unwrap_or(0);
    let measure = move || {
        let unpacked: u64 = saved.layers[shared..].iter().map(|layer| saved.unpacked_size(layer)).sum();
        (unpacked, saved.is_uncompressed(), saved)
    };
    let (unpacked, is_uncompressed, saved) = spawn_blocking(measure).await.map_err(io::Error::other)?;
    let size = saved.size() + unpacked;
    // The containerd image store names an image before it unpacks it, so only a finished load gives the final name.
    let loading = loading_tag(&name);
    let load = async {
        let store = engine.store().await;
        // Podman drops the health check of an OCI layout.
        if shared > 0 && is_uncompressed && !store.is_podman {
            let reused_layers = load_new_layers(engine, &store, (Arc::new(saved), shared), &loading, progress).await?;
            tracing::info!(file, reused_layers, "loaded an image");
        } else {
            let loading = loading.clone();
            send(engine, move |out| saved.write_as_saved(out, &[&loading]), progress).await?;
        }
        // Another task may have loaded the same file, and removed that name.
        if let Err(error) = engine.tag(&loading, &name).await
            && engine.image(&name).await.is_err()
        {
            return Err(error);
        }
        engine.delete(&format!("/images/{loading}")).await
    };
    Transfer { engine, archives: archive.parent().unwrap_or(archive), pin: &name, progress, size }
        .run(Box::pin(load))
        .await?;
    Ok(name)
}

/// Loads an image without its first `shared` layers, and returns how many the engine has reused. It gets them after all if
/// it has them only in another compression, or if a prune has just removed them.
async fn load_new_layers(
    engine: &Engine,
    store: &Store,
    (saved, shared): (Arc<SavedImage>, usize),
    name: &str,
    progress: &AtomicU64,
) -> Result<usize, Error> {
    let send_from = |present| {
        let (saved, name) = (Arc::clone(&saved), name.to_owned());
        send(engine, move |out| saved.write_partial(out, &name, present), progress)
    };
    if let Err(error) = send_from(shared).await {
        tracing::debug!(%error, "the engine has refused an image without its first layers");
    } else if !store.is_containerd || has_all_blobs(engine, name).await {
        return Ok(shared);
    }
    engine.delete(&format!("/images/{name}")).await?;
    send_from(0).await.map(|()| 0)
}

/// The containerd image store accepts an image that lacks blobs. It tells only from Docker 28 on.
async fn has_all_blobs(engine: &Engine, name: &str) -> bool {
    let image = engine.get(&format!("/images/{name}/json?manifests=true")).call().await;
    image.is_ok_and(|image| image["Manifests"][0]["Available"] == true)
}

async fn send(
    engine: &Engine,
    write: impl FnOnce(BufWriter<PipeWriter>) -> Result<(), ImageError> + Send + 'static,
    progress: &AtomicU64,
) -> Result<(), Error> {
    let (reader, writer) = io::pipe()?;
    let writing = spawn_blocking(move || write(BufWriter::with_capacity(PIPE_BUFFER_BYTES, writer)));
    let sent = Arc::new(Notify::new());
    let on_read = Arc::clone(&sent);
    let body = InspectReader::new(Receiver::from_owned_fd(reader.into())?, move |_| on_read.notify_one());
    let stall = async {
        while timeout(LOAD_STALL_TIMEOUT, sent.notified()).await.is_ok() {
            progress.fetch_add(1, Ordering::Relaxed);
        }
    };
    let loaded = tokio::select! {
        response = engine.post("/images/load?quiet=false").tar(body).timeout(Duration::MAX).send() => response,
        () = stall => return Err(Error::no_response("the load has stalled")),
    };
    let loaded = async { loaded?.follow_progress(LOAD_STALL_TIMEOUT, "the load has stalled", progress).await }.await;
    match writing.await.map_err(io::Error::other)? {
        Err(ImageError::Io(error)) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => loaded,
    }
}

/// Describes the engine's images, except those of unfinished loads.
async fn list_images(engine: &Engine) -> Result<Vec<Value>, Error> {
    let mut images = Vec::new();
    for image in elements(&engine.get("/images/json").call().await?) {
        if !tags(image).iter().any(|name| *name == loading_tag(name)) {
            images.extend(engine.image(image["Id"].as_str().unwrap_or_default()).await.ok());
        }
    }
    Ok(images)
}

/// Returns the id of an image that runs like the one with this configuration. Another id would restart a container, so
/// the image that the service of `file` uses comes first.
async fn find_equal<'a>(
    engine: &Engine,
    present: &'a [Value],
    config: &Value,
    file: &str,
) -> Result<Option<&'a str>, Error> {
    let containers = engine.get("/containers/json?all=true").call().await?;
    let service = Path::new(file).file_stem().and_then(|stem| stem.to_str());
    let is_of_service = |it: &Value| it["Labels"][format!("{COMPOSE_LABEL_PREFIX}service")].as_str() == service;
    let rank = |image: &&Value| {
        elements(&containers).iter().filter(|it| it["ImageID"] == image["Id"]).map(is_of_service).max()
    };
    Ok(present.iter().filter(|image| is_equal(image, config)).max_by_key(rank).and_then(|image| image["Id"].as_str()))
}

/// Compares the engine's description of an image with a configuration. With the containerd image store, an id depends
/// on how the layers were compressed, so it cannot decide this.
fn is_equal(image: &Value, config: &Value) -> bool {
    let mut present = image["Config"].clone();
    // Podman has it outside the configuration.
    if present.is_object() && !image["Healthcheck"].is_null() {
        present["Healthcheck"] = image["Healthcheck"].clone();
    }
    image["RootFS"]["Layers"] == config["rootfs"]["diff_ids"]
        && image["Architecture"] == config["architecture"]
        && inherited_settings(&present) == inherited_settings(&config["config"])
}

/// Engines differ in which empty values they omit.
fn inherited_settings(config: &Value) -> Vec<Option<Value>> {
    let mut labels = config["Labels"].as_object().cloned().unwrap_or_default();
    labels.retain(|name, _| !name.starts_with(COMPOSE_LABEL_PREFIX));
    let empty = [json!(null), json!(""), json!([]), json!({})];
    let values = INHERITED_KEYS.iter().map(|key| config[key].clone()).chain([labels.into()]);
    values.map(|value| (!empty.contains(&value)).then_some(value)).collect()
}

fn count_shared_layers(image: &Value, config: &Value) -> usize {
    let pairs = elements(&image["RootFS"]["Layers"]).iter().zip(elements(&config["rootfs"]["diff_ids"]));
    pairs.take_while(|(present, wanted)| present == wanted).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_equal_if_their_layers_and_what_a_container_inherits_are() {
        let config = json!({"architecture": "amd64", "rootfs": {"diff_ids": ["a"]}, "config": {"Cmd": ["run"]}});
        let equals = |layer: &str, settings: Value| {
            is_equal(&json!({"Architecture": "amd64", "RootFS": {"Layers": [layer]}, "Config": settings}), &config)
        };
        assert!(equals("a", json!({"Cmd": ["run"], "User": "", "Labels": {"com.docker.compose.service": "web"}})));
        assert!(!equals("b", json!({"Cmd": ["run"]})));
        assert!(!equals("a", json!({"Cmd": ["run"], "Env": ["RELEASE=2"]})));
        assert!(!equals("a", json!({"Cmd": ["run"], "Labels": {"traefik.enable": "true"}})));
    }
}
